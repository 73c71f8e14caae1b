// What the data form and the list of submissions both show.

import { at } from "./dom.js";
import { language, t } from "./words.js";

const MINUTE = 60;
const HOUR = 3600;

/** Format the local time that is `seconds` from now. */
export function moment(seconds) {
  return new Date(Date.now() + 1000 * seconds).toLocaleString(language, { dateStyle: "medium", timeStyle: "short" });
}

/** Format a waiting time, rounded up: "40 min", "13 h" or "7 days". */
export function wait(seconds) {
  if (seconds > 72 * HOUR) return t("{days} days", { days: Math.ceil(seconds / (24 * HOUR)) });
  if (seconds > 3 * HOUR) return t("{hours} h", { hours: Math.ceil(seconds / HOUR) });
  return t("{minutes} min", { minutes: Math.max(1, Math.ceil(seconds / MINUTE)) });
}

/** Fill a progress bar, or hide it if there is no goal. */
export function showProgress(id, value, goal) {
  at(id).hidden = !goal;
  at(id).setAttribute("max", String(goal));
  at(id).setAttribute("value", String(value));
}
