// Requests to the gateway.

const TIMEOUT_MS = 30_000; // a connection that died silently would otherwise keep a request open for many minutes

/**
 * Return the gateway's JSON answer. An error's message is for the visitor, and it has the HTTP `status`, if any.
 *
 * @param {string} url
 * @param {RequestInit} options
 */
export async function request(url, options) {
  const response = await fetch(url, options).catch((cause) => {
    throw new Error("The gateway cannot be reached.", { cause });
  });
  if (!response.ok) throw Object.assign(new Error(await response.text()), { status: response.status });
  return response.json();
}

export function getJson(url) {
  return request(url, { signal: AbortSignal.timeout(TIMEOUT_MS) });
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
