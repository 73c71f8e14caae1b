// One WebSocket to the gateway: it greets, passes assignments to the engine, and signs and sends the results.

import { sha256Hex } from "../exact/files.js";
import { currentPerson } from "../person.js";
import { getJson, post } from "../request.js";
import * as traffic from "../traffic.js";
import { hexToBytes } from "../vendor/viem.js";
import { t, translateMessage } from "../words.js";
import { readAssignment, resultBody, setSignature } from "./messages.js";
import { retryable, Watchdog } from "./recovery.js";

/** @import { EngineThread } from "./engine_thread.js" */
/**
 * @typedef {object} Terms
 * @property {any} offer The job on offer.
 * @property {any} signer The account that signs the results.
 * @property {string} payout The address that gets the pay, or "" for the signer's.
 */

const FORBIDDEN = 403;
const REJECTED = 4000; // a close code after which reconnecting is pointless
const SILENT_SECONDS = 60; // two missed heartbeats
const MIN_LINK_SPEED = 50_000; // bytes per second

/** One WebSocket to the gateway, on which this device receives micro-batches and returns their signed gradients. */
export class Connection {
  _terms;
  _engine;
  _listener;
  _socket;
  /** The text that identifies this connection in all signatures. */
  _session = "";
  /** Settles when the latest assignment has been answered. */
  _answered = Promise.resolve();
  _outstanding = 0;

  /**
   * @param {Terms} terms
   * @param {EngineThread} engine
   * @param {{onIdle: () => void, onResult: (samples: number) => void}} listener
   */
  constructor(terms, engine, listener) {
    this._terms = terms;
    this._engine = engine;
    this._listener = listener;
  }

  /**
   * Work until the connection ends, and then reject with the reason.
   *
   * @param {AbortSignal} signal
   */
  async run(signal) {
    const protocols = currentPerson() ? [await fetchTicket()] : [];
    signal.throwIfAborted();
    const { job, summary } = this._terms.offer;
    const socket = new WebSocket(`${location.origin.replace(/^http/, "ws")}/compute/socket/${job}`, protocols);
    socket.binaryType = "arraybuffer";
    this._socket = socket;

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
      this._receive(data).catch(end);
    };
    let hasOpened = false;
    socket.onopen = () => {
      hasOpened = true;
    };
    socket.onclose = async ({ code, reason }) => {
      const message = hasOpened ? translateMessage(reason) : await whyNoSocket(job);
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

  get _isOpen() {
    return this._socket.readyState === WebSocket.OPEN;
  }

  async _receive(message) {
    if (message instanceof ArrayBuffer) {
      this._answered = this._answer(message, this._answered);
      return this._answered;
    }
    // The first text is a nonce, and all others are heartbeats.
    if (!this._session) await this._greet(message);
    if (this._isOpen && this._outstanding === 0) this._listener.onIdle();
  }

  async _greet(nonce) {
    const { offer, signer } = this._terms;
    const address = signer.address.toLowerCase();
    this._session = `hydra-worker:${offer.gateway}:${offer.job}:${nonce}:${address}`;
    const payout = this._terms.payout.toLowerCase() || undefined;
    const signature = await signer.signMessage({ message: this._session + (payout ? `:payout:${payout}` : "") });
    this._socket.send(JSON.stringify({ address, signature, payout }));
  }

  /** The engine gets an assignment at once, so that it computes while the previous result is signed and uploaded. */
  async _answer(assignment, previousAnswer) {
    const { number, samples } = readAssignment(assignment);
    traffic.count(assignment.byteLength);
    this._outstanding += 1;
    const result = await this._engine.compute(assignment);
    const message = `${this._session}:${number}:${await sha256Hex(resultBody(result))}`;
    setSignature(result, hexToBytes(await this._terms.signer.signMessage({ message })));
    await previousAnswer; // digests can finish out of order
    this._outstanding -= 1;
    if (!this._isOpen) return;
    this._socket.send(result);
    traffic.count(result.byteLength);
    this._listener.onResult(samples);
  }
}

/**
 * Explain a socket that has not opened, if all else works. Otherwise return "". A browser tells a page no reason.
 * iOS may accept a host's own certificate for the page and not for its sockets, and a proxy may not forward them.
 */
async function whyNoSocket(job) {
  // The gateway also refuses a socket to a job that has just ended.
  const offer = await getJson("/compute/offer").catch(() => null);
  if (offer?.job !== job) return "";
  const problem = t("This page works, but its connection for computing does not open.");
  const remedy = t(
    "If the browser has warned you about this page, use another device, or ask for a link without that warning. Otherwise, try another network, or tell whoever runs the page that WebSockets do not get through.",
  );
  return `${problem} ${remedy}`;
}

/** Return what admits one socket to a host's page. A page can set no header on a socket but its subprotocol. */
function fetchTicket() {
  return post("/people/tickets", {}).catch((error) => {
    throw error.status === FORBIDDEN ? error : retryable(error.message);
  });
}
