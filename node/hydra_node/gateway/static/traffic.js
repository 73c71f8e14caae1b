// Counts the bytes that the page transfers, keeps the visitor's daily limit on them, and sets how often the page polls.
// The count and the limit are in localStorage, so that all tabs and visits share them.

import { currentPerson } from "./person.js";
import { isHosted } from "./site.js";

const LIMIT = "hydra-data-limit";
const USAGE = "hydra-data-usage";
const DEFAULT_LIMIT_BYTES = 2e9;
const PERIOD_MS = 24 * 3600 * 1000; // from the first byte: a calendar day would give one night the limit twice
const HEADER_BYTES = 1000; // of a request and its response, which browsers do not measure
const POLL_MS = 3000;
const SPARING_POLL_MS = 60_000;
const HOSTED_POLL_MS = 10_000; // a whole class shares one laptop
const PAUSE_PER_WAIT = 10; // so that the polls of a slow host's phones thin out by themselves

/** How long the latest request has taken. */
let waitedMs = 0;

/** Return whether this is a host's page on a device with a mouse or a touchpad, as opposed to a phone. */
export function isLentLaptop() {
  return Boolean(currentPerson()) && !matchMedia("(pointer: coarse)").matches;
}

/** Return the most bytes that the page may transfer in 24 hours before it stops computing. This can be Infinity. */
export function limit() {
  // A speech job would reach the usual limit within minutes. It stays for a phone, unless that is known to be on Wi-Fi.
  const { type, saveData } = /** @type {any} */ (navigator).connection ?? {};
  const isUnmetered = type ? currentPerson() && type === "wifi" : isLentLaptop();
  const usual = isUnmetered && !saveData ? Infinity : DEFAULT_LIMIT_BYTES;
  return Number(localStorage.getItem(LIMIT) ?? usual);
}

/** Store the visitor's own limit on the bytes in 24 hours. */
export function setLimit(bytes) {
  localStorage.setItem(LIMIT, String(bytes));
}

/** @returns {{bytes: number, until: number}} What the current period has used, and its end as in `Date.now`. */
export function usage() {
  const saved = JSON.parse(localStorage.getItem(USAGE));
  if (saved && Date.now() < saved.until) return saved;
  return { bytes: 0, until: Date.now() + PERIOD_MS };
}

/** Return whether the page has transferred as many bytes in the current 24 hours as the visitor allows. */
export function isAtLimit() {
  return usage().bytes >= limit();
}

/** Add transferred bytes to the usage of the current 24 hours. */
export function count(moreBytes) {
  const { bytes, until } = usage();
  localStorage.setItem(USAGE, JSON.stringify({ bytes: bytes + moreBytes, until }));
}

/** Count the page's own requests. The browser does not report those of workers, or WebSockets. */
export function countRequests() {
  const observer = new PerformanceObserver((list) => {
    const requests = /** @type {PerformanceResourceTiming[]} */ (list.getEntries());
    for (const { transferSize = 0 } of requests) count(HEADER_BYTES + transferSize);
    waitedMs = requests[requests.length - 1].duration;
  });
  observer.observe({ type: "resource", buffered: true });
}

/** Return the milliseconds to wait before asking the gateway for news again. */
export function pollDelay() {
  if (isAtLimit()) return SPARING_POLL_MS;
  return isHosted ? Math.min(SPARING_POLL_MS, HOSTED_POLL_MS + PAUSE_PER_WAIT * waitedMs) : POLL_MS;
}
