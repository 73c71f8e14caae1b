// The Train page: choose the data, see the plan for the computers that are ready, and start the job.

import { deleteTask, startTask } from "./api.js";
import {
  at,
  bdi,
  buttonBar,
  checkboxes,
  checkedNumbers,
  disclosure,
  h,
  hint,
  panel,
  paragraph,
  update,
} from "./dom.js";
import { usableCampaigns } from "./downloads.js";
import { capitalized, count, duration } from "./format.js";
import { jobList } from "./overview.js";
import { computersPanel, volunteerButton } from "./people.js";
import { button, notes, showFormTask, startOnSubmit } from "./tasks.js";

/** A job's title has at most 80 characters, and ends in a word such as ", overnight". */
const MAX_TITLE_LENGTH = 69;
const form = at("plan");
const collections = at("plan-campaigns");
const pickers = [at("plan-data"), at("plan-folder")];
let isAwaitingJob = false;

startOnSubmit(form, (action, files) => {
  action.campaigns = checkedNumbers(collections);
  const titles = action.campaigns.map((number) => at(`plan-${number}`).labels[0].textContent);
  const names = new Set([...titles, ...files.map(([, file]) => file.webkitRelativePath.split("/")[0] || file.name)]);
  const title = [...names].join(" + ").replace(/[\p{C}\p{Z}]/gu, " ");
  action.title = [...title].slice(0, MAX_TITLE_LENGTH).join("");
  return names.size === 0 && "choose a collection or a file first";
});
form.addEventListener("change", () => {
  at("plan-clear").hidden = pickers.every((each) => each.files.length === 0);
});
at("plan-clear").addEventListener("click", () => {
  for (const each of pickers) each.value = "";
  form.dispatchEvent(new Event("change"));
});

/** Offer own campaigns with data, since a member's can have the same title. The address can name one: #train/1. */
function offerCampaigns(campaigns) {
  const offered = usableCampaigns(campaigns);
  const named = Number(location.hash.split("/")[1] ?? 0);
  at("plan-collections").hidden = offered.length === 0;
  update(collections.id, [offered, named], () => {
    const isNewlyNamed = named > 0 && collections.dataset.named !== String(named);
    collections.dataset.named = named;
    return checkboxes("plan", offered, isNewlyNamed ? [named] : checkedNumbers(collections));
  });
}

function choiceCard(name, choice, planned, plan, ownTrainer) {
  const { model, quick, epochs, passes, seconds, computers, is_here: isHere } = choice;
  const title = `${planned.title ?? "Job"}, ${name.toLowerCase()}`;
  const start = async () => {
    if (isHere && ownTrainer === "stopped") await startTask({ action: "volunteer" });
    await startTask({ ...planned, action: "train", model, quick, epochs, title, is_here: isHere });
  };
  const ready = computers === 1 ? "the one computer that is ready" : `the ${count(computers)} computers that are ready`;
  return h(
    "li",
    { class: "panel" },
    h("h3", {}, name),
    h("p", { class: "value" }, seconds < 60 ? "Under a minute" : `About ${duration(seconds)}`),
    isHere
      ? hint("on this computer alone, which is as fast as all that are ready")
      : hint(computers > 0 ? `with ${ready}` : "on one processor core, once a computer is ready"),
    paragraph(
      model === "auto" ? plan.spec.provenance.model?.split("/").at(-1) || "A small network" : model,
      quick && " with only its last layers trained",
      `, ${Math.max(1, Math.round(passes))} passes over the data`,
    ),
    button(`start-${name}`, `Start the ${name.toLowerCase()} job`, start),
  );
}

function planPanel(task, choices, ownTrainer) {
  const { plan } = task.result;
  const [quick, overnight] = choices;
  const helpers = plan.spec.browsers
    ? "No computer is ready."
    : "No computer is ready, and browser tabs cannot train this model.";
  const hasBaseline = plan.baseline || plan.defers_baseline;
  const fallback = hasBaseline && "If training does not beat the baseline, a simple model, you get that one.";
  return panel(
    ["Plan for ", bdi(task.action.title)],
    plan.predicted?.length > 0 &&
      paragraph("It learns to predict the column ", h("strong", {}, bdi(plan.predicted.join(", "))), "."),
    paragraph(
      `The model learns from ${count(plan.train_samples)} samples, and is tested on ${count(plan.validation_samples)} others. `,
      fallback,
    ),
    notes("train", task),
    quick?.computers === 0 && h("p", { class: "warning" }, `${helpers} You can start now, and the job waits for one.`),
    quick
      ? h(
          "ul",
          { class: "choices" },
          choiceCard("Quick", quick, task.action, plan, ownTrainer),
          choiceCard("Overnight", overnight, task.action, plan, ownTrainer),
        )
      : hint("Estimating the time …"),
    disclosure(
      "plan-details",
      "The whole plan",
      h("pre", {}, plan.message.split("\n").slice(0, -1).map(capitalized).join("\n")),
    ),
    buttonBar(button("discard", "Choose other data", () => deleteTask("train"), { kind: "plain" })),
  );
}

/** Draw the Train page: the form, or else the plan that it has produced. When the job has opened, go to its page. */
export function train({ page, tasks, group }) {
  const task = tasks.train;
  if (isAwaitingJob && task?.result.job) location.hash = `#job/${task.result.job}`;
  isAwaitingJob = task?.state === "running";
  const hasPlan = Boolean(task?.result.plan);
  offerCampaigns(page.campaigns);
  form.hidden = hasPlan; // it starts hidden, since it cannot be sent before it offers any data
  form.classList.toggle("starting", isAwaitingJob && task.action.action === "train");
  showFormTask(form, "train", task);
  update(
    "train-plan",
    [task, group?.choices, group?.own_trainer],
    () => hasPlan && planPanel(task, group?.choices ?? [], group?.own_trainer),
  );
  update(
    "train-computers",
    [group?.computers, group?.own_trainer, tasks.volunteer],
    () => group && computersPanel(group, volunteerButton(group.own_trainer, tasks.volunteer)),
  );
  update("train-list", page.jobs, () => page.jobs.length > 0 && [h("h2", {}, "Jobs"), jobList(page.jobs)]);
}
