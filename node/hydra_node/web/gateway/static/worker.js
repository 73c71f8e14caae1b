// The Web Worker that computes gradients for a gateway. gateway/protocol.py defines the messages.

import { loadEngine } from "./engine.js";
import { hexToBytes, privateKeyToAccount, sha256 } from "./vendor/viem.js";

const ASSIGNMENT_HEADER = 12;
const RESULT_HEADER = 72;
const REJECTED = 4000; // a close code after which reconnecting is pointless
const MAX_RETRY_MS = 15_000;

let engine;
let offer;
let account;
let payout;
let socket;
let retry;
let parameters;
let paused = false;
let failures = 0;
let queue = Promise.resolve(); // the engine runs one micro-batch at a time, also across connections

const report = (state, more) => postMessage({ state, ...more });
const fail = (error) => report("failed", { reason: error.message ?? String(error) });

self.onmessage = async ({ data }) => {
  try {
    paused = data.paused;
    if (data.offer) {
      ({ offer, payout } = data);
      account = privateKeyToAccount(data.key);
      engine = await loadEngine(offer.summary, "/compute/files/", (loaded) => report("loading", { loaded }));
    }
    if (paused) disconnect();
    else if (engine && !socket) connect();
  } catch (error) {
    fail(error);
  }
};

function disconnect() {
  clearTimeout(retry);
  const closing = socket;
  socket = undefined;
  closing?.close();
}

function connect() {
  clearTimeout(retry);
  const own = new WebSocket(`${location.origin.replace(/^http/, "ws")}/compute/socket/${offer.job}`);
  socket = own;
  let session;
  own.binaryType = "arraybuffer";
  own.onmessage = ({ data }) => {
    const handle = async () => {
      if (own !== socket) return;
      if (typeof data === "string") {
        session = `hydra-worker:${offer.gateway}:${offer.job}:${data}:${payout}`;
        own.send(JSON.stringify({ payout, signature: await account.signMessage({ message: session }) }));
        report("ready");
      } else {
        own.send(await answer(data, session));
        failures = 0;
      }
    };
    queue = queue.then(handle).catch(fail);
  };
  own.onclose = ({ code, reason }) => {
    if (own !== socket) return;
    socket = undefined;
    if (code === REJECTED) return report("failed", { reason });
    report("disconnected", { reason });
    retry = setTimeout(connect, Math.min(MAX_RETRY_MS, 500 * 2 ** failures++) * (0.5 + Math.random()));
  };
}

async function answer(buffer, session) {
  const header = new DataView(buffer);
  const [number, count, size] = [0, 4, 8].map((offset) => header.getUint32(offset, true));
  if (size > 0) parameters = new Float32Array(buffer, ASSIGNMENT_HEADER, size); // they come only when they have changed
  const result = await engine.gradient(parameters, new Uint8Array(buffer, ASSIGNMENT_HEADER + 4 * size));

  const message = new Uint8Array(RESULT_HEADER + result.byteLength);
  message.set(new Uint8Array(result.buffer), RESULT_HEADER); // as bytes, which keeps the bits of NaN
  const signature = await account.signMessage({
    message: `${session}:${number}:${sha256(message.subarray(RESULT_HEADER))}`,
  });
  new DataView(message.buffer).setUint32(0, number, true);
  message.set(hexToBytes(signature), 4);
  report("computed", { count, bytes: buffer.byteLength + message.length });
  return message;
}
