// The Collect page, which opens a campaign, and the parts of a campaign's page on a hosted network.

import { command, startTask } from "./api.js";
import { at, bdi, buttonBar, h, hint, panel, paragraph, table, tile, update } from "./dom.js";
import { datasetButtons, showDatasets } from "./downloads.js";
import { count, duration, hours } from "./format.js";
import { campaignList } from "./overview.js";
import { button, progress, showFieldsets, showFormTask, startOnSubmit } from "./tasks.js";
import { progressBar } from "./training.js";
import { forgetTyped, keepTyped } from "./typed.js";

const form = at("collect");
const TYPED_FIELDS = ["title", "instructions", "consent"];
let isAwaitingCampaign = false;

for (const name of TYPED_FIELDS) keepTyped(form.elements[name], `collect/${name}`, form.elements[name].defaultValue);

startOnSubmit(form, (_action, files) => files.length === 0 && "choose a file first");
form.addEventListener("input", () => at("go-on")?.remove()); // it would start what the form said before
form.addEventListener("change", () => showFieldsets(form, form.elements.kind.value));
showFieldsets(form, form.elements.kind.value);

/** Draw the Collect page. When the campaign from its form has opened, go to that campaign's page. */
export function collect({ page, tasks }) {
  const task = tasks.collect;
  if (isAwaitingCampaign && task?.state === "done") {
    form.reset();
    for (const name of TYPED_FIELDS) forgetTyped(`collect/${name}`);
    showFieldsets(form, form.elements.kind.value);
    location.hash = `#job/${task.result.campaign}`;
  }
  isAwaitingCampaign = task?.state === "running";
  update("collect-list", page.campaigns, () => page.campaigns.length > 0 && campaignList(page.campaigns));
  showDatasets(page.campaigns, tasks.datasets);
  const jobs = [...page.jobs, ...page.earlier_models].map(({ number, title }) => [number, title ?? `Job ${number}`]);
  update("collect-jobs", jobs, () => jobs.map(([value, title]) => h("option", { value }, title)));
  at("collect-heading").textContent = page.campaigns.length > 0 ? "Start another collection" : "What do you need?";
  showFormTask(form, "collect", task);
}

/** Create the key figures of a campaign on a hosted network: the items received and kept, and the number of people. */
export function campaignTiles({ items, items_wanted: wanted, contributions, can_change: canChange }) {
  const people = contributions?.people ?? [];
  const sum = (name) => people.reduce((total, each) => total + each[name], 0);
  const unit = contributions?.has_recordings ? "Recordings" : "Items";
  return [
    contributions?.has_recordings && tile("Speech kept", hours(sum("kept_seconds")), "after all checks so far"),
    tile(
      `${unit} received`,
      [count(items), wanted && progressBar(items, wanted, unit)],
      wanted && `of ${count(wanted)}`,
    ),
    tile(
      `${unit} kept`,
      count(sum("kept")),
      items > sum("submitted") &&
        `${count(items - sum("submitted"))} not checked yet${canChange ? "" : ", or withdrawn"}`,
    ),
    tile("People", count(people.length), contributions?.has_recordings && `${count(sum("votes"))} checks by listeners`),
  ];
}

/** Create the buttons of a campaign's page, with the progress of its download. */
export function campaignActions(page, tasks) {
  const { number, is_open: isOpen, can_review: canReview, can_change: canChange, items } = page;
  const name = `dataset-${number}`;
  const task = tasks[name];
  const question = `Close this collection? You keep all that has come${canChange ? ", and can reopen it later" : ""}.`;
  const link = (href, text) => h("a", { class: "button", href }, text);
  const prepare = () => startTask({ action: "dataset", number });
  const isUseful = canReview && (items > 0 || page.parts > 0);
  return [
    buttonBar(
      isUseful && items > 0 && link(`#review/${number}?doubted=true`, "Review the data"),
      isUseful && link(`#train/${number}`, "Train on it"),
      isUseful && datasetButtons(task, isOpen, prepare),
      page.takes_uploads &&
        button("more", isOpen ? "Ask for more" : "Reopen the collection", askForMore, { kind: "plain" }),
      isOpen &&
        button("close", "Close the collection", () => command("cancel", { number }), { question, kind: "plain" }),
    ),
    progress(name, task),
  ];
}

const reopening = at("reopen");
let reopened = 0;
let isAwaitingRound = false;

async function askForMore() {
  reopening.hidden = false;
  reopening.querySelector("input:enabled").focus();
}
startOnSubmit(reopening, (action) => {
  action.number = reopened;
});
at("reopen-hide").addEventListener("click", () => {
  reopening.hidden = true;
});

/** Keep the form up to date that reopens a collection or raises its target. It hides once its `task` has succeeded. */
export function showReopening({ number, sentence_changes: hasSentences, has_free_speech: isFree }, task) {
  if (number !== reopened || (isAwaitingRound && task?.state === "done")) {
    reopening.reset();
    reopening.hidden = true;
  }
  reopened = number;
  if (isAwaitingRound || task?.state === "running") reopening.hidden = task?.state === "done";
  isAwaitingRound = task?.state === "running";
  showFieldsets(reopening, hasSentences || isFree ? "speech" : "examples");
  showFormTask(reopening, `reopen-${number}`, task);
}

/** Create the panel that offers to erase a collection's withdrawn items before their time is up. */
export function withdrawnPanel({ number, withdrawn_items: items }) {
  const question = "Erase the withdrawn items for good? Those who gave them can then no longer undo the withdrawal.";
  const erase = () => command("erase_withdrawn", { number });
  return panel(
    items === 1 ? "One item was withdrawn" : `${count(items)} items were withdrawn`,
    paragraph(
      "Withdrawn items are in no new download, job or backup. They are erased after seven days, in which the person who gave them can undo the withdrawal.",
    ),
    buttonBar(button("erase", "Erase them now", erase, { kind: "plain", question })),
  );
}

/** Create the tables of what each person and each group has given. Those who share a code are a group too. */
export function contributionTables({ has_recordings: hasRecordings, people, groups }, everybody, codeNames) {
  if (people.length === 0) return panel("By person", hint("What people give appears here once it is checked."));
  const codes = new Map(everybody.map((each) => [each.name, each.invitation]));
  const byCode = Map.groupBy(people, (each) => codes.get(each.name));
  byCode.delete(undefined); // members who gave from a computer
  const total = (members, name) => members.reduce((sum, each) => sum + each[name], 0);
  const classes = [...byCode].map(([code, all]) => [
    `joined with “${codeNames[code]}”`,
    total(all, "kept"),
    total(all, "kept_seconds"),
  ]);
  const allGroups = [...(classes.length > 1 ? classes : []), ...groups];
  const personColumns = [
    ["Name", (each) => bdi(each.name)],
    ["Given", (each) => count(each.submitted), "number"],
    ["Kept", (each) => count(each.kept), "number"],
    hasRecordings && ["Speech kept", (each) => duration(each.kept_seconds), "number"],
    hasRecordings && ["Checked for others", (each) => count(each.votes), "number"],
  ];
  const groupColumns = [
    ["Group", ([name]) => bdi(name)],
    ["Kept", ([, kept]) => count(kept), "number"],
    hasRecordings && ["Speech kept", ([, , seconds]) => duration(seconds), "number"],
  ];
  return [
    allGroups.length > 0 && panel("By group", table("By group", groupColumns, allGroups)),
    panel("By person", table("By person", personColumns, people)),
  ];
}
