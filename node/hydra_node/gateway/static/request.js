// HTTP requests to the gateway. On a host's page, each carries the secret of a person, by default of the current one.

import { authorization } from "./person.js";
import { t, translateMessage } from "./words.js";

const TIMEOUT_MS = 30_000; // a connection that died silently would otherwise keep a request open for many minutes
const UPLOAD_TIMEOUT_MS = 600_000;

/** Settles when the latest upload has ended, in whichever way. */
let uploading;

/**
 * Return the gateway's JSON answer. An error's message is for the visitor, and it has the HTTP `status`, if any.
 *
 * @param {string} url
 * @param {RequestInit} options
 */
async function request(url, options, person = undefined) {
  const headers = { ...options.headers, ...authorization(person) };
  const response = await fetch(url, { ...options, headers }).catch((cause) => {
    throw Object.assign(new Error(t("The gateway cannot be reached."), { cause }), { isUnreachable: true });
  });
  if (!response.ok)
    throw Object.assign(new Error(translateMessage(await response.text())), { status: response.status });
  return response.json();
}

/**
 * Send a GET request and return its JSON. It first waits for any upload, so as not to compete for a slow connection.
 */
export async function getJson(url, person) {
  await uploading;
  return request(url, { signal: AbortSignal.timeout(TIMEOUT_MS) }, person);
}

/** Send a slow POST request, such as an upload, with URL parameters and an optional binary body. Return its JSON. */
export function post(path, query, body, person) {
  const signal = AbortSignal.timeout(UPLOAD_TIMEOUT_MS);
  const answer = request(`${path}?${new URLSearchParams(query)}`, { method: "POST", body, signal }, person);
  uploading = Promise.allSettled([answer]);
  return answer;
}

/** Send `value` as JSON in a POST request, and return the JSON of the answer. */
export function postJson(url, value, timeoutMs = TIMEOUT_MS) {
  const headers = { "Content-Type": "application/json" };
  return request(url, { method: "POST", headers, body: JSON.stringify(value), signal: AbortSignal.timeout(timeoutMs) });
}
