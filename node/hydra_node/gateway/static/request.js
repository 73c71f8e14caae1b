// HTTP requests to the gateway. On a host's page, each carries the secret of a person, by default of the current one.

import { authorization } from "./person.js";
import { bytesToHex } from "./vendor/blake3.js";
import { t, translateMessage } from "./words.js";

const TIMEOUT_MS = 30_000; // a connection that died silently would otherwise keep a request open for many minutes
const UPLOAD_TIMEOUT_MS = 600_000;
const PROBE_TIMEOUT_MS = 5000;
const PART_BYTES = 1_000_000; // by default, nginx refuses a request of more than 1 MiB
const MIN_PART_BYTES = 8000;
const TOO_LARGE = 413;
const FROM_PROXY = /^(502|504|5[23]\d)$/; // the last ones are Cloudflare's

/** Names this page's upload, of which it has one at a time. Starting another replaces what is left of the last. */
const uploadName = bytesToHex(crypto.getRandomValues(new Uint8Array(16)));

/** Settles when the latest upload has ended, in whichever way. */
let uploading;

/** Return a signal that aborts a request after some time. Browsers have `AbortSignal.timeout` only since 2022. */
function timeout(milliseconds) {
  const controller = new AbortController();
  setTimeout(() => controller.abort(), milliseconds);
  return controller.signal;
}

/**
 * Return the gateway's JSON answer. An error's message is for the visitor, and it has the HTTP `status`, if any.
 *
 * @param {string} url
 * @param {RequestInit} options
 */
async function request(url, options, person = undefined) {
  const headers = { ...options.headers, ...authorization(person) };
  const response = await fetch(url, { ...options, headers, cache: "no-store" }).catch(failToReach);
  const { ok, status } = response;
  if (ok) return response.json().catch(failToReach); // a hotel's Wi-Fi answers with its own page
  // The gateway explains a failure in plain text. A proxy sends a whole web page, nothing, or a status of its own.
  const isPlain = /^text\/plain/.test(response.headers.get("Content-Type")) && !FROM_PROXY.test(String(status));
  const text = isPlain ? await response.text().catch(failToReach) : "";
  if (status !== TOO_LARGE && /^\s*(<|$)/.test(text)) failToReach(response);
  throw Object.assign(new Error(translateMessage(text) || t("The gateway cannot be reached.")), { status });
}

/** @returns {never} */
function failToReach(cause) {
  throw Object.assign(new Error(t("The gateway cannot be reached."), { cause }), { isUnreachable: true });
}

/** Return whether the gateway serves its page at this moment. */
export function isReachable() {
  const probe = fetch("/", { method: "HEAD", cache: "no-store", signal: timeout(PROBE_TIMEOUT_MS) });
  return probe.then(
    (response) => response.ok,
    () => false,
  );
}

/**
 * Send a GET request and return its JSON. It first waits for any upload, so as not to compete for a slow connection.
 */
export async function getJson(url, person) {
  await uploading;
  return request(url, { signal: timeout(TIMEOUT_MS) }, person);
}

/** Send a slow POST request, such as an upload, with URL parameters and an optional binary body. Return its JSON. */
export function post(path, query, body, person) {
  const signal = timeout(UPLOAD_TIMEOUT_MS);
  const answer = request(`${path}?${new URLSearchParams(query)}`, { method: "POST", body, signal }, person);
  uploading = Promise.allSettled([answer]);
  return answer;
}

/**
 * Send a body of any size as `post` does, but in requests that a proxy accepts. gateway/data/parts.py joins them.
 *
 * @param {ArrayBuffer} body
 */
export async function postInParts(path, query, body, person, partBytes = PART_BYTES) {
  try {
    let offset = 0;
    for (; offset + partBytes < body.byteLength; offset += partBytes) {
      await post("/data/parts", { upload: uploadName, offset }, body.slice(offset, offset + partBytes), person);
    }
    return await post(path, offset ? { ...query, upload: uploadName, offset } : query, body.slice(offset), person);
  } catch (error) {
    const half = Math.floor(Math.min(partBytes, body.byteLength) / 2);
    if (error.status !== TOO_LARGE || half < MIN_PART_BYTES) throw error;
    return postInParts(path, query, body, person, half);
  }
}

/** Send `value` as JSON in a POST request, and return the JSON of the answer. */
export function postJson(url, value, timeoutMs = TIMEOUT_MS, person = undefined) {
  const headers = { "Content-Type": "application/json" };
  return request(url, { method: "POST", headers, body: JSON.stringify(value), signal: timeout(timeoutMs) }, person);
}
