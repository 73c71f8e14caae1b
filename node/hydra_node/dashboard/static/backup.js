// The Backup page of a hosted network's owner.

import { deleteTask, startTask } from "./api.js";
import { buttonBar, h, hint, update } from "./dom.js";
import { size, when } from "./format.js";
import { button, progress } from "./tasks.js";

/** Draw the Backup page: the button that makes a backup, and then its download. */
export function backup({ tasks: { backup: task } }) {
  const download = task?.state === "done" && task.download;
  const make = () => startTask({ action: "backup" });
  update("backup-task", task, () => [
    buttonBar(
      download && h("a", { class: "button", href: download.url }, `Download the backup (${size(download.size)})`),
      task?.state !== "running" &&
        button("backup", download ? "Make a newer one" : "Make a backup", make, { kind: download && "plain" }),
      download && button("delete-backup", "Delete it here", () => deleteTask("backup"), { kind: "plain" }),
    ),
    download &&
      hint([
        "It has all that had come by ",
        when(task.started_at, true),
        ". Hydra deletes its own copy after a day, or as soon as somebody withdraws an item.",
      ]),
    progress("backup", task),
    task?.notes.filter((text) => /warning/i.test(text)).map((text) => h("p", { class: "warning" }, text)),
  ]);
}
