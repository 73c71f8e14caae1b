// The form on a speech job's page that drafts the transcripts of long recordings.

import { at, buttonBar, h, hint, update } from "./dom.js";
import { count, size } from "./format.js";
import { notes, showFormTask, startOnSubmit } from "./tasks.js";

/** A download of annotations has the names of the organizer's own files, which it must not replace. */
export const UNPACKING_ADVICE =
  "Unpack the files into a new folder, so that they replace none of yours. If ELAN asks for a recording, choose your original.";

const form = at("drafts");

startOnSubmit(form, (action, files) => {
  action.number = Number(form.dataset.job);
  return files.length === 0 && "choose the recordings first";
});

/** Show the form once a job's speech model is prepared, with the progress or the download of its latest drafts. */
export function showDrafts(number, tasks) {
  const name = `drafts-${number}`;
  const task = tasks[name];
  form.dataset.job = number;
  form.hidden = tasks[`model-${number}`]?.inputs?.[0] !== "RECORDING";
  showFormTask(form, name, task);
  update("drafts-result", task, () => {
    if (task?.state !== "done") return null;
    const { files } = task.result;
    const title = `Download ${files === 1 ? "the draft" : `${count(files)} drafts`} (${size(task.download.size)})`;
    return [
      notes(name, task),
      files > 0 && buttonBar(h("a", { class: "button", href: task.download.url }, title)),
      files > 0 && hint(`${UNPACKING_ADVICE} A draft has mistakes, so let a speaker check it.`),
    ];
  });
}
