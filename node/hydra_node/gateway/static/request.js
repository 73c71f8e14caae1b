// Requests to the gateway.

import { t, translateMessage } from "./words.js";

const TIMEOUT_MS = 30_000; // a connection that died silently would otherwise keep a request open for many minutes
const UPLOAD_TIMEOUT_MS = 600_000;

/**
 * Return the gateway's JSON answer. An error's message is for the visitor, and it has the HTTP `status`, if any.
 *
 * @param {string} url
 * @param {RequestInit} options
 */
async function request(url, options) {
  const response = await fetch(url, options).catch((cause) => {
    throw new Error(t("The gateway cannot be reached."), { cause });
  });
  if (!response.ok)
    throw Object.assign(new Error(translateMessage(await response.text())), { status: response.status });
  return response.json();
}

export function getJson(url) {
  return request(url, { signal: AbortSignal.timeout(TIMEOUT_MS) });
}

/** Send a request that may wait for its turn or for the chain, with an optional binary body. */
export function post(path, query, body) {
  const signal = AbortSignal.timeout(UPLOAD_TIMEOUT_MS);
  return request(`${path}?${new URLSearchParams(query)}`, { method: "POST", body, signal });
}

export function postJson(url, value) {
  const headers = { "Content-Type": "application/json" };
  return request(url, {
    method: "POST",
    headers,
    body: JSON.stringify(value),
    signal: AbortSignal.timeout(TIMEOUT_MS),
  });
}
