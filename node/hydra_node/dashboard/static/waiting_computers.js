// Asks the organizer to confirm the computers that have joined. Until then, they get no data.

import { command } from "./api.js";
import { bdi, h, hint, inlineRow } from "./dom.js";
import { count } from "./format.js";
import { button } from "./tasks.js";

/** @param {string} name */
function row(name) {
  // A newcomer moves the rows, so that a click can land on its button. The question therefore repeats the name.
  const question = `Let ${name} train, and so get your group's recordings and other data?`;
  const confirm = () => command("confirm_computers", { names: [name] });
  const id = `confirm-computer-${encodeURIComponent(name)}`;
  return inlineRow(bdi(name), button(id, "Confirm", confirm, { label: `Confirm: ${name}`, question }));
}

/**
 * Create the notice with a button for each computer that waits to be confirmed. Return null if none does.
 * @param {string[]} names
 */
export function waitingComputers(names) {
  if (names.length === 0) return null;
  return h(
    "div",
    { class: "panel attention" },
    h("h3", {}, names.length === 1 ? "One computer waits for you" : `${count(names.length)} computers wait for you`),
    hint(
      "A computer that trains gets your group's data, and can keep it. Anybody who has the link can join under any name, so confirm only computers that you know.",
    ),
    names.map(row),
  );
}
