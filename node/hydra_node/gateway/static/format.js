// Amounts, sizes and times as the visitor reads them, in the page's language.

import { language, t } from "./words.js";

const MINUTE = 60;
const HOUR = 3600;

/** Format the local time that is `seconds` from now. */
export function formatTime(seconds) {
  return new Date(Date.now() + 1000 * seconds).toLocaleString(language, { dateStyle: "medium", timeStyle: "short" });
}

/** Format a waiting time, rounded up: "40 min", "13 h" or "7 days". */
export function formatWait(seconds) {
  if (seconds > 72 * HOUR) return t("{days} days", { days: Math.ceil(seconds / (24 * HOUR)) });
  if (seconds > 3 * HOUR) return t("{hours} h", { hours: Math.ceil(seconds / HOUR) });
  return t("{minutes} min", { minutes: Math.max(1, Math.ceil(seconds / MINUTE)) });
}

/** Format an amount in the token's smallest unit as the commands do: rounded down, to two decimals or four digits. */
export function formatTokens(wei, { symbol, decimals }) {
  const digits = String(BigInt(wei));
  const hidden = Math.max(0, Math.min(decimals - 2, digits.length - 4));
  const value = Number(`${digits.slice(0, digits.length - hidden)}e${hidden - decimals}`);
  return `${value.toLocaleString(language, { maximumSignificantDigits: 21 })} ${symbol}`;
}

/** Format a number of bytes in kB, MB or GB. */
export function formatBytes(bytes) {
  const rounded = (value) => value.toLocaleString(language, { maximumFractionDigits: 1 });
  if (bytes < 1e6) return t("{size} kB", { size: Math.ceil(bytes / 1e3) });
  if (bytes < 1e9) return t("{size} MB", { size: rounded(bytes / 1e6) });
  return t("{size} GB", { size: rounded(bytes / 1e9) });
}

/** Format a number of training samples with its unit, such as "1,200 samples". */
export function formatSamples(count) {
  return count === 1 ? t("1 sample") : t("{count} samples", { count: count.toLocaleString(language) });
}
