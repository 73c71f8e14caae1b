// The page for this machine: what its trainers are doing or why not, and what they have earned.

import { facts, h, nothing, panel, post, show, table, tile } from "./dom.js";
import { amount, count, phase, size, when } from "./format.js";

const capitalized = (text) => text.charAt(0).toUpperCase() + text.slice(1);
const advice = (text, command) => nothing([text, " ", h("code", {}, `hydra-node ${command}`)]);

function button(id, label, action) {
  const click = () => post(`/machine/${action}`).catch((error) => alert(`${label} failed: ${error.message}`));
  return h("button", { id, type: "button", click }, label);
}

function controls({ paused, trainers }) {
  const isRunning = trainers.some((trainer) => trainer.state !== "stopped");
  // Pause and Resume share an ID, so that the keyboard's focus passes from one to the other.
  const buttons = paused
    ? [button("toggle-pause", "Resume", "resume")]
    : [button("toggle-pause", "Pause", "pause"), button("snooze", "Pause for an hour", "snooze")];
  return isRunning
    ? h("p", { class: "buttons" }, buttons)
    : advice("To earn with its spare time, run", "volunteer start");
}

function state(trainer) {
  const heading = h("h2", { class: "state", "data-state": trainer.state }, capitalized(trainer.state));
  if (trainer.wallet) heading.append(h("span", { class: "tag" }, `wallet ${trainer.wallet}`));
  return [heading, h("p", {}, capitalized(trainer.detail))];
}

function totals(page) {
  return h(
    "dl",
    { class: "numbers" },
    tile("Earned", amount(page.paid_wei), "paid to your wallet"),
    tile("Pending", amount(page.pending_wei), "until validators confirm it"),
    tile("Jobs", count(page.job_count), "joined so far"),
    tile("Starts at login", page.starts_at_login ? "Yes" : "No"),
  );
}

const JOB_COLUMNS = [
  ["Job", (job) => h("a", { href: `#job/${job.number}` }, `Job ${job.number}`)],
  ["Wallet", (job) => job.wallet],
  ["Status", phase],
  ["Pending", (job) => amount(job.pending_wei), "number"],
  ["Earned", (job) => amount(job.paid_wei), "number"],
];

function details({ limits, disk_limit: diskLimit, messages }) {
  const pairs = Object.entries(limits).map(([subject, limit]) => [capitalized(subject), limit]);
  const lines = messages.map(([time, text]) => [when(time), capitalized(text)]).reverse();
  return h(
    "div",
    { class: "columns" },
    panel("Limits", facts(...pairs, ["Disk", size(diskLimit * 1e9)]), advice("To change them, run", "config set")),
    panel("Latest messages", facts(...lines)),
  );
}

let drawnControls;

export function machine(page) {
  const never = { state: "stopped", detail: "this machine has not trained yet" };
  show("machine-state", (page.trainers.length ? page.trainers : [never]).map(state));
  // The page changes with every step, and a button that is replaced while it is pressed loses the click.
  const wanted = controls(page);
  if (!wanted.isEqualNode(drawnControls)) {
    show("machine-controls", wanted);
    drawnControls = wanted;
  }
  show(
    "machine-details",
    totals(page),
    page.trainers.filter((trainer) => trainer.limits).map(details),
    page.jobs.length > 0 && panel("Earnings by job", table("Earnings by job", JOB_COLUMNS, page.jobs)),
  );
}
