// The page for this machine: what its trainers are doing or why not, and what they have earned.

import { command } from "./api.js";
import { buttonBar, facts, h, hint, panel, paragraph, show, table, tile, tileList, update } from "./dom.js";
import { account, amount, capitalized, count, isHosted, named, phase, when } from "./format.js";
import { volunteerButton } from "./people.js";
import { button } from "./tasks.js";

const advice = (text, words) => hint([text, " ", h("code", {}, `hydra-node ${words}`)]);

function controls(isRunning, paused, task, isHeldBack) {
  if (!isRunning)
    return isHosted()
      ? volunteerButton("stopped", task)
      : advice("To earn with its spare time, run", "volunteer start");
  // Pause and Resume share an ID, so that the keyboard's focus passes from one to the other.
  if (paused) return button("toggle-pause", "Resume", () => command("resume"));
  if (isHeldBack) return volunteerButton("paused");
  const pause = button("toggle-pause", "Pause", () => command("pause"));
  const snooze = button("snooze", "Pause for an hour", () => command("pause", { number: 1 }));
  return buttonBar(pause, snooze);
}

function state(trainer) {
  const heading = h("h2", { class: "state", "data-state": trainer.state }, capitalized(trainer.state));
  if (trainer.wallet && !isHosted()) heading.append(h("span", { class: "tag" }, `wallet ${trainer.wallet}`));
  return [heading, paragraph(capitalized(trainer.detail))];
}

function totals(page) {
  return tileList(
    tile("Earned", amount(page.paid_wei), ["of which ", amount(page.data_wei), " for data"]),
    tile("Pending", amount(page.pending_wei), "until validators confirm it"),
    tile("Jobs", count(page.job_count), "joined so far"),
    tile("Starts at login", page.starts_at_login ? "Yes" : "No"),
  );
}

function wallet({ name, account: address, balance_wei: balance, stake_wei: stake, jobs, earlier_jobs: earlier }) {
  const link = (job) => h("a", { id: `wallet-${address}-${job.number}`, href: `#job/${job.number}` }, named(job));
  const columns = [
    ["Job", link],
    ["As", (job) => job.roles.join(", ")],
    ["Status", phase],
    ["Earned", (job) => amount(job.paid_wei), "number"],
    ["Pending", (job) => amount(job.pending_wei), "number"],
  ];
  return panel(
    ["Wallet ", account(name, address)],
    tileList(tile("Balance", amount(balance), "free to spend"), tile("Stake", amount(stake), "besides the balance")),
    jobs.length > 0 ? table(`Jobs of ${name}`, columns, jobs) : hint("It has not taken part in any job."),
    earlier > 0 && hint(`There are ${count(earlier)} earlier ones.`),
  );
}

function details({ limits, messages }) {
  const pairs = Object.entries(limits).map(([subject, limit]) => [capitalized(subject), limit]);
  const lines = messages.map(([time, text]) => [when(time, true), capitalized(text)]).reverse();
  return h(
    "div",
    { class: "columns" },
    panel("Limits", facts(...pairs), advice("To change them, see", "config show")),
    panel("Latest messages", facts(...lines)),
  );
}

/** Draw the page "This computer". */
export function machine({ page, tasks }) {
  const never = { state: "stopped", detail: "this machine has not trained yet" };
  const isRunning = page.trainers.some((trainer) => trainer.state !== "stopped");
  const isHeldBack = page.trainers.some((trainer) => trainer.state === "paused");
  show("machine-state", (page.trainers.length ? page.trainers : [never]).map(state));
  update("machine-controls", [isRunning, page.paused, tasks.volunteer, isHeldBack], () =>
    controls(isRunning, page.paused, tasks.volunteer, isHeldBack),
  );
  update("machine-details", page, () => [
    !isHosted() && totals(page),
    page.wallets.map(wallet),
    page.trainers.filter((trainer) => trainer.limits).map(details),
  ]);
}
