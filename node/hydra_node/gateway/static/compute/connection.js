// One WebSocket to the gateway: it greets, passes assignments to the engine, and signs and sends the results.

import { sha256Hex } from "../exact/files.js";
import { currentPerson } from "../person.js";
import { post } from "../request.js";
import * as traffic from "../traffic.js";
import { hexToBytes } from "../vendor/viem.js";
import { t, translateMessage } from "../words.js";
import { readAssignment, resultBody, setSignature } from "./messages.js";
import { retryable, Watchdog } from "./recovery.js";

/** @import { EngineThread } from "./engine_thread.js" */
/** @typedef {{offer: any, signer: any}} Terms The job on offer, and the account that signs the results. */

const FORBIDDEN = 403;
const REJECTED = 4000; // a close code after which reconnecting is pointless
const SILENT_SECONDS = 60; // two missed heartbeats
const MIN_LINK_SPEED = 50_000; // bytes per second

/** One WebSocket to the gateway, on which this device receives micro-batches and returns their signed gradients. */
export class Connection {
  #terms;
  #engine;
  #listener;
  #socket;
  /** The text that identifies this connection in all signatures. */
  #session = "";
  /** Settles when the latest assignment has been answered. */
  #answered = Promise.resolve();
  #outstanding = 0;

  /**
   * @param {Terms} terms
   * @param {EngineThread} engine
   * @param {{onIdle: () => void, onResult: (samples: number) => void}} listener
   */
  constructor(terms, engine, listener) {
    this.#terms = terms;
    this.#engine = engine;
    this.#listener = listener;
  }

  /**
   * Work until the connection ends, and then reject with the reason.
   *
   * @param {AbortSignal} signal
   */
  async run(signal) {
    const protocols = currentPerson() ? [await fetchTicket()] : [];
    signal.throwIfAborted();
    const { job, summary } = this.#terms.offer;
    const socket = new WebSocket(`${location.origin.replace(/^http/, "ws")}/compute/socket/${job}`, protocols);
    socket.binaryType = "arraybuffer";
    this.#socket = socket;

    let end;
    const ended = new Promise((_, reject) => {
      end = reject;
    });
    // A page sees nothing of a message until all of it has arrived, and heartbeats queue behind it.
    const transferSeconds = (Float32Array.BYTES_PER_ELEMENT * summary.parameters) / MIN_LINK_SPEED;
    const watchdog = new Watchdog(SILENT_SECONDS + transferSeconds, () =>
      end(retryable(t("The gateway fell silent."))),
    );
    socket.onmessage = ({ data }) => {
      watchdog.restart();
      this.#receive(data).catch(end);
    };
    socket.onclose = ({ code, reason }) => {
      const message = translateMessage(reason);
      end(code === REJECTED ? new Error(message) : retryable(message));
    };
    signal.addEventListener("abort", end);
    watchdog.restart();
    try {
      await ended;
    } finally {
      watchdog.stop();
      signal.removeEventListener("abort", end);
      socket.close();
    }
  }

  get #isOpen() {
    return this.#socket.readyState === WebSocket.OPEN;
  }

  async #receive(message) {
    if (message instanceof ArrayBuffer) {
      this.#answered = this.#answer(message, this.#answered);
      return this.#answered;
    }
    // The first text is a nonce, and all others are heartbeats.
    if (!this.#session) await this.#greet(message);
    if (this.#isOpen && this.#outstanding === 0) this.#listener.onIdle();
  }

  async #greet(nonce) {
    const { offer, signer } = this.#terms;
    const address = signer.address.toLowerCase();
    this.#session = `hydra-worker:${offer.gateway}:${offer.job}:${nonce}:${address}`;
    const signature = await signer.signMessage({ message: this.#session });
    this.#socket.send(JSON.stringify({ address, signature }));
  }

  /** The engine gets an assignment at once, so that it computes while the previous result is signed and uploaded. */
  async #answer(assignment, previousAnswer) {
    const { number, samples } = readAssignment(assignment);
    traffic.count(assignment.byteLength);
    this.#outstanding += 1;
    const result = await this.#engine.compute(assignment);
    const message = `${this.#session}:${number}:${await sha256Hex(resultBody(result))}`;
    setSignature(result, hexToBytes(await this.#terms.signer.signMessage({ message })));
    await previousAnswer; // digests can finish out of order
    this.#outstanding -= 1;
    if (!this.#isOpen) return;
    this.#socket.send(result);
    traffic.count(result.byteLength);
    this.#listener.onResult(samples);
  }
}

/** Return what admits one socket to a host's page. A page can set no header on a socket but its subprotocol. */
function fetchTicket() {
  return post("/people/tickets", {}).catch((error) => {
    throw error.status === FORBIDDEN ? error : retryable(error.message);
  });
}
