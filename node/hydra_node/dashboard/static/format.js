// Formatting of amounts, times, sizes and accounts.

import { h } from "./dom.js";

/** On a hosted network, nobody needs to know of validators and appeals. Other phases keep their names. */
const HOSTED_PHASES = {
  "waiting for validators to accept": "starting",
  "accepting data": "collecting",
  "waiting for trainers": "waiting for computers",
  "canceled; waiting for the last steps": "stopped; last checks",
  "waiting for validators": "last checks",
  "being scored": "last checks",
  "being audited": "last checks",
  "result can be appealed": "last checks",
  settled: "finished",
};

let chain;

/** Set the network's token and whether it has a host, which the server sends before anything that depends on them. */
export function setChain(received) {
  chain = received;
}

export const isHosted = () => Boolean(chain?.is_hosted);
export const capitalized = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** Write wei as a decimal number of tokens, without rounding. */
function tokens(wei, decimals) {
  const digits = BigInt(wei)
    .toString()
    .padStart(decimals + 1, "0");
  const point = digits.length - decimals;
  const fraction = digits.slice(point).replace(/0+$/, "");
  return digits.slice(0, point) + (fraction && `.${fraction}`);
}

/** Format wei as the command line does: rounded down, to two decimals or four digits. The tooltip is exact. */
export function amount(wei) {
  const { symbol, decimals } = chain.currency;
  const exact = tokens(wei, decimals);
  const value = Number(exact);
  /** @type {Intl.NumberFormatOptions} */
  const large = { maximumFractionDigits: 2, notation: value < 1e12 ? "standard" : "scientific" };
  const digits = value < 10 ? { maximumSignificantDigits: 4 } : large;
  const format = new Intl.NumberFormat(undefined, { ...digits, roundingMode: "trunc" });
  // Formatted from the text, because the nearest float may round up.
  const text = value > 0 && value < 1e-6 ? "under 0.000001" : format.format(/** @type {`${number}`} */ (exact));
  return h("span", { title: `${exact} ${symbol}` }, `${text} ${symbol}`);
}

/** Format a whole number with the locale's separators. */
export const count = (number) => number.toLocaleString();
/** Format a number to three significant digits, and a large one in compact form, such as "120K". */
export const short = (value) =>
  value.toLocaleString(undefined, { maximumSignificantDigits: 3, notation: value >= 1e5 ? "compact" : "standard" });
/** Format a fraction from 0 to 1 as a percentage. */
export const percent = (share) => `${short(100 * share)}%`;

/** Format a byte count, such as "1.2 MB". */
export function size(bytes) {
  const units = ["B", "kB", "MB", "GB", "TB"];
  const power = Math.min(units.length - 1, Math.floor(Math.log10(Math.max(1, bytes)) / 3));
  return `${(bytes / 1000 ** power).toLocaleString(undefined, { maximumFractionDigits: 1 })} ${units[power]}`;
}

/** Format a time of the chain, or else of this computer, in local time. The tooltip shows the full date and time zone. */
export function when(seconds, isWallClock = false) {
  // A host's clock stands still while the host is down, and so falls behind the wall clock.
  const date = new Date(isHosted() && !isWallClock ? Date.now() + (seconds - chain.now) * 1000 : seconds * 1000);
  const today = date.toDateString() === new Date().toDateString();
  const text = today
    ? date.toLocaleTimeString(undefined, { timeStyle: "short" })
    : date.toLocaleString(undefined, { dateStyle: "medium", timeStyle: "short" });
  const title = date.toLocaleString(undefined, { dateStyle: "full", timeStyle: "long" });
  return h("time", { datetime: date.toISOString(), title }, text);
}

let now = 0;

/** Create a countdown to a chain timestamp, updated by `tick`. */
export function until(seconds) {
  return seconds ? h("span", { "data-until": seconds }, remaining(seconds)) : null;
}

/** Create a clock that shows how long ago a Unix time of this computer was, updated by `tick`. */
export const since = (seconds) => h("span", { "data-since": seconds }, duration(Date.now() / 1000 - seconds));

/** Update all clocks, and all countdowns to the given chain time. */
export function tick(seconds) {
  now = seconds;
  for (const each of document.querySelectorAll("[data-until]"))
    each.textContent = remaining(Number(each.getAttribute("data-until")));
  for (const each of document.querySelectorAll("[data-since]"))
    each.textContent = duration(Date.now() / 1000 - Number(each.getAttribute("data-since")));
}

const remaining = (seconds) => (seconds > now ? duration(seconds - now) : "moments");

/** Format seconds roughly, such as "40 s", "12 min", "2.5 h" or "3 days". */
export function duration(seconds) {
  if (seconds < 60) return `${Math.max(0, Math.round(seconds))} s`;
  if (seconds < 5400) return `${Math.round(seconds / 60)} min`;
  return seconds < 172800 ? `${count(Math.round(seconds / 360) / 10)} h` : `${Math.round(seconds / 86400)} days`;
}

/** Format an amount of speech, which is never counted in days. */
export const hours = (seconds) => (seconds < 3600 ? duration(seconds) : `${count(Math.round(seconds / 360) / 10)} h`);

/** Show an account's name. On a public chain, its address is the tooltip. */
export const account = (name, address) => h("bdi", { title: !isHosted() && address }, name);

/**
 * Return what to call a job or campaign by its ID, such as "Job 3". On a hosted network, a campaign is a collection.
 */
export function named({ kind, number }) {
  if (kind !== "campaign") return `Job ${number}`;
  return isHosted() ? `Collection ${number}` : `Campaign ${number}`;
}

const phaseTag = (job, label, end) =>
  h("span", { class: "tag", "data-phase": job.phase }, label, end ? [", ", until(end), " left"] : "");

/** Create the tag that shows a job's or campaign's status, with the time left if that is known. */
export function phase(job) {
  if (!isHosted()) return phaseTag(job, job.phase, job.until);
  const wasStopped = job.is_canceled && job.kind === "training" && job.phase === "settled";
  const label = wasStopped ? "stopped early" : job.waits_for || (HOSTED_PHASES[job.phase] ?? job.phase);
  // Any other deadline than a collection's is only the worst case, which would pass for an estimate.
  return phaseTag(job, label, job.phase === "accepting data" && job.until);
}
