// Formatting of amounts, times, sizes and accounts.

import { h } from "./dom.js";

let currency;

/** Set the symbol and decimals of the network's token, which the server sends before any amount. */
export function setCurrency(received) {
  currency = received;
}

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
  const { symbol, decimals } = currency;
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

export const count = (number) => number.toLocaleString();
export const short = (value) =>
  value.toLocaleString(undefined, { maximumSignificantDigits: 3, notation: value >= 1e5 ? "compact" : "standard" });
export const percent = (share) => `${short(100 * share)}%`;

/** Format a byte count, such as "1.2 MB". */
export function size(bytes) {
  const units = ["B", "kB", "MB", "GB", "TB"];
  const power = Math.min(units.length - 1, Math.floor(Math.log10(Math.max(1, bytes)) / 3));
  return `${(bytes / 1000 ** power).toLocaleString(undefined, { maximumFractionDigits: 1 })} ${units[power]}`;
}

/** Format a chain timestamp in local time. The tooltip shows the full date and time zone. */
export function when(seconds) {
  const date = new Date(seconds * 1000);
  const today = date.toDateString() === new Date().toDateString();
  const text = today
    ? date.toLocaleTimeString()
    : date.toLocaleString(undefined, { dateStyle: "medium", timeStyle: "short" });
  return h(
    "time",
    { datetime: date.toISOString(), title: date.toLocaleString(undefined, { dateStyle: "full", timeStyle: "long" }) },
    text,
  );
}

let now = 0;

/** Create a countdown to a chain timestamp, updated by `tick`. */
export function until(seconds) {
  return seconds ? h("span", { "data-until": seconds }, remaining(seconds)) : null;
}

/** Update all countdowns to the given chain time. */
export function tick(seconds) {
  now = seconds;
  for (const each of document.querySelectorAll("[data-until]"))
    each.textContent = remaining(Number(each.getAttribute("data-until")));
}

function remaining(seconds) {
  const left = seconds - now;
  if (left <= 0) return "moments";
  if (left < 120) return `${left} s`;
  if (left < 7200) return `${Math.round(left / 60)} min`;
  return left < 172800 ? `${Math.round(left / 3600)} h` : `${Math.round(left / 86400)} days`;
}

/** Show an account's name, with its address as the tooltip. */
export const account = (name, address) => h("span", { title: address }, name);

export const named = ({ kind, number }) => (kind === "campaign" ? `Campaign ${number}` : `Job ${number}`);

/** Show a job's status, and how long it lasts if that is known. */
export const phase = (job) =>
  h("span", { class: "tag", "data-phase": job.phase }, job.phase, job.until ? [", ", until(job.until), " left"] : "");
