// The downloads of a hosted network's data: one collection on its own page, or several on the Collect page.

import { startTask } from "./api.js";
import { at, buttonBar, checkboxes, checkedNumbers, h, hint, update } from "./dom.js";
import { count, size, when } from "./format.js";
import { button, progress } from "./tasks.js";

/**
 * Create the link to the dataset that a `task` has prepared, and the button that calls `prepare` if that is needed.
 *
 * While a collection `isOpen`, every download is soon outdated. It is then still offered, with its time.
 */
export function datasetButtons(task, isOpen, prepare) {
  if (task?.state === "running") return null;
  const download = task?.state === "done" && (isOpen || !task.is_outdated) && task.download;
  if (!download) return button("dataset", "Prepare the dataset", prepare, { kind: "plain" });
  const { items, examples } = task.result;
  const own = examples > 0 ? ` and your ${count(examples)} examples` : "";
  const content = ` (${count(items)} ${items === 1 ? "item" : "items"}${own}, ${size(download.size)})`;
  if (!task.is_outdated) return h("a", { class: "button", href: download.url }, "Download the dataset", content);
  return [
    button("dataset", "Update the download", prepare, { kind: "plain" }),
    h("a", { href: download.url }, "Download what had come by ", when(task.started_at, true), content),
  ];
}

/** Return the `campaigns` that are the user's own and have data, as pairs of an ID and a text for `checkboxes`. */
export const usableCampaigns = (campaigns) =>
  campaigns
    .filter((each) => each.is_own && (each.items > 0 || each.parts > 0))
    .map((each) => [each.number, each.title ?? `Collection ${each.number}`]);

let redraw = () => {};
at("datasets").addEventListener("change", () => redraw());

/** Draw the panel in which several of the `campaigns` are chosen for one download, which the `task` prepares. */
export function showDatasets(campaigns, task) {
  redraw = () => showDatasets(campaigns, task);
  const usable = usableCampaigns(campaigns);
  at("datasets").hidden = usable.length < 2;
  const choices = at("datasets-choices");
  update(choices.id, usable, () => {
    const isNew = choices.children.length === 0;
    const earlier = isNew ? (task?.action.campaigns ?? usable.map(([number]) => number)) : checkedNumbers(choices);
    return checkboxes("datasets", usable, earlier);
  });
  const chosen = checkedNumbers(choices);
  const isOpen = campaigns.some((each) => each.is_open && chosen.includes(each.number));
  const shown = task?.state === "running" || String(task?.action.campaigns) === String(chosen) ? task : undefined;
  const prepare = () => startTask({ action: "datasets", campaigns: chosen });
  update("datasets-task", [shown, isOpen, chosen], () => [
    chosen.length > 0 ? buttonBar(datasetButtons(shown, isOpen, prepare)) : hint("Choose at least one collection."),
    progress("datasets", shown),
  ]);
}
