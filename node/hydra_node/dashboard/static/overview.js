// The Overview page: an organizer's next step, and one row for each training job and campaign.

import { at, h, hint, table, update } from "./dom.js";
import { amount, count, isHosted, named, phase, until } from "./format.js";
import { waitingPeople } from "./people.js";
import { progressBar, validationMetric } from "./training.js";

const note = (...text) => h("div", { class: "quiet note" }, text);

function title(each, ...details) {
  const name = named(each);
  const id = `${location.hash}-${each.number}`;
  const link = h("a", { class: "title", href: `#job/${each.number}`, id }, each.title ?? name);
  return [link, note([name, ...details].join(" · "))];
}

function progress(done, total, unit) {
  return [
    total && progressBar(done, total, "Progress"),
    note(`${count(done)} of ${total ? count(total) : "…"} ${unit}`),
  ];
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

/** Create the table of training jobs, each with its status, progress and validation score. */
export function jobList(jobs) {
  const columns = [
    ["Job", (job) => title(job, `by ${job.sponsor.name}`)],
    ["Status", status],
    ["Progress", (job) => progress(job.progress.certified, job.progress.steps, "steps")],
    ["Validation", validation, "number"],
    !isHosted() && ["Spend", (job) => [amount(job.spent_wei), note("of ", amount(job.budget_wei))], "number"],
  ];
  return h("div", { class: "panel listing" }, table("Training jobs", columns, jobs));
}

/** Create the table of campaigns, each with its status and the items that it has received. */
export function campaignList(campaigns) {
  const columns = [
    [isHosted() ? "Collection" : "Campaign", (each) => title(each, `by ${each.sponsor.name}`)],
    ["Status", phase],
    [
      "Received",
      (each) =>
        each.parts > 0 && !each.items_wanted
          ? `${count(each.parts)} parts`
          : progress(each.items, each.items_wanted, "items"),
    ],
    !isHosted() && ["Reward", (each) => amount(each.reward_wei), "number"],
  ];
  return h("div", { class: "panel listing" }, table("Data campaigns", columns, campaigns));
}

/** Return the ID of the step in index.html that an organizer should take next. */
function nextStep({ jobs, campaigns, scored_jobs: scored, earlier_models: earlier }) {
  if (scored.length + earlier.length > 0) return "step-results";
  if (jobs.length > 0 || campaigns.some((each) => each.items > 0 && !each.is_open)) return "step-train";
  return campaigns.length > 0 ? "step-people" : "step-collect";
}

/** Draw the Overview page. */
export function overview({ page, group }) {
  const section = (heading, rows, list, command) => {
    const none = hint(["None yet. To create one, see ", h("code", {}, `hydra-node ${command} create --help`)]);
    return (rows.length > 0 || !isHosted()) && [h("h2", {}, heading), rows.length > 0 ? list(rows) : none];
  };
  for (const step of at("steps").children) step.ariaCurrent = step.id === nextStep(page) ? "step" : null;
  update("overview-waiting", group?.people, () => waitingPeople(group?.people ?? []));
  update("jobs", page.jobs, () => section("Training jobs", page.jobs, jobList, "job"));
  update("campaigns", page.campaigns, () =>
    section(isHosted() ? "Collections" : "Data campaigns", page.campaigns, campaignList, "campaign"),
  );
}
