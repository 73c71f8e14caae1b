// The Overview page: one row for each training job and campaign.

import { h, nothing, show, table } from "./dom.js";
import { amount, count, named, phase, until } from "./format.js";
import { sparkline } from "./plot.js";
import { progressBar, validationMetric } from "./training.js";

const note = (...text) => h("div", { class: "quiet note" }, text);

function title(kind, each, ...details) {
  const name = named({ kind, number: each.number });
  const link = h("a", { id: `open-${each.number}`, class: "title", href: `#job/${each.number}` }, each.title ?? name);
  return [link, note([name, ...details].join(" · "))];
}

function progress({ progress: state }) {
  const steps = `${count(state.certified)} of ${count(state.steps)} steps`;
  return [progressBar(state.certified, state.steps, "Progress"), note(steps)];
}

function status(job) {
  const { end_at: endAt, stalled_at: stalledAt } = job.progress;
  return [phase(job), endAt && note(until(endAt), " left"), stalledAt && note("stalled")];
}

function validation(job) {
  if (!job.validation) return null;
  const { name, value, step, baseline } = validationMetric(job.validation);
  return [h("strong", {}, value), ` ${name}`, note(step), baseline && note(baseline)];
}

const JOB_COLUMNS = [
  ["Job", (job) => title("training", job, `by ${job.sponsor.name}`)],
  ["Status", status],
  ["Progress", progress],
  ["Training loss", (job) => sparkline("Training loss", job.curves.loss, job.progress.steps)],
  ["Validation", validation, "number"],
  ["Spend", (job) => [amount(job.spent_wei), note("of ", amount(job.reward_wei))], "number"],
];
const CAMPAIGN_COLUMNS = [
  ["Campaign", (campaign) => title("campaign", campaign)],
  ["Status", phase],
  ["Submissions", (campaign) => count(campaign.count), "number"],
  ["Reward", (campaign) => amount(campaign.reward_wei), "number"],
];

function listing(caption, columns, rows, command) {
  if (rows.length) return table(caption, columns, rows);
  return nothing(["None yet. To create one, see ", h("code", {}, `hydra-node ${command} create --help`)]);
}

export function overview(page) {
  show("jobs", listing("Training jobs", JOB_COLUMNS, page.jobs, "job"));
  show("campaigns", listing("Data campaigns", CAMPAIGN_COLUMNS, page.campaigns, "campaign"));
}
