// The Collect page, which opens a campaign, and the parts of a campaign's page on a hosted network.

import { command, startTask } from "./api.js";
import { at, bdi, buttonBar, h, hint, panel, table, tile, update } from "./dom.js";
import { count, duration, hours, size } from "./format.js";
import { campaignList } from "./overview.js";
import { button, progress, showFieldsets, showFormTask, startOnSubmit } from "./tasks.js";
import { progressBar } from "./training.js";

const form = at("collect");
let isAwaitingCampaign = false;

startOnSubmit(form);
form.addEventListener("input", () => at("go-on")?.remove()); // it would start what the form said before
form.addEventListener("change", () => showFieldsets(form, form.elements.kind.value));
showFieldsets(form, form.elements.kind.value);

/** Draw the Collect page. When the campaign from its form has opened, go to that campaign's page. */
export function collect({ page, tasks }) {
  const task = tasks.collect;
  if (isAwaitingCampaign && task?.state === "done") {
    form.reset();
    showFieldsets(form, form.elements.kind.value);
    location.hash = `#job/${task.result.campaign}`;
  }
  isAwaitingCampaign = task?.state === "running";
  update("collect-list", page.campaigns, () => page.campaigns.length > 0 && campaignList(page.campaigns));
  at("collect-heading").textContent = page.campaigns.length > 0 ? "Start another collection" : "What do you need?";
  showFormTask(form, "collect", task);
}

/** Create the key figures of a campaign on a hosted network: the items received and kept, and the number of people. */
export function campaignTiles({ items, items_wanted: wanted, contributions }) {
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
      items > sum("submitted") && `${count(items - sum("submitted"))} not checked yet, or withdrawn`,
    ),
    tile("People", count(people.length), contributions?.has_recordings && `${count(sum("votes"))} checks by listeners`),
  ];
}

/** Create the buttons of a campaign's page, with the progress of its download. */
export function campaignActions({ number, is_open: isOpen, can_review: canReview, items }, tasks) {
  const name = `dataset-${number}`;
  const task = tasks[name];
  const question = "Close this collection? Nobody can add to it afterward. You keep all that has come.";
  const link = (href, text) => h("a", { class: "button", href }, text);
  const prepare = () => startTask({ action: "dataset", number });
  const download = task?.state === "done" && task.download;
  const isUseful = canReview && items > 0;
  return [
    buttonBar(
      isUseful && [link(`#review/${number}?doubted=true`, "Review the data"), link(`#train/${number}`, "Train on it")],
      download &&
        link(download.url, `Download the dataset (${count(task.result.items)} items, ${size(download.size)})`),
      isUseful &&
        task?.state !== "running" &&
        button("dataset", download ? "Update the download" : "Prepare the dataset", prepare, { kind: "plain" }),
      isOpen &&
        button("close", "Close the collection", () => command("cancel", { number }), { question, kind: "plain" }),
    ),
    progress(name, task),
  ];
}

/** Create the tables of what each person and each group has given. Those who share a code are a group too. */
export function contributionTables({ has_recordings: hasRecordings, people, groups }, everybody) {
  if (people.length === 0) return panel("By person", hint("What people give appears here once it is checked."));
  const codes = new Map(everybody.map((each) => [each.name, each.invitation]));
  const byCode = Map.groupBy(people, (each) => codes.get(each.name));
  byCode.delete(undefined); // members who gave from a computer
  const total = (members, name) => members.reduce((sum, each) => sum + each[name], 0);
  const classes = [...byCode].map(([code, all]) => [
    `joined with invitation ${code}`,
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
