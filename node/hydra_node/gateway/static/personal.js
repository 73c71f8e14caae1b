// The question that a visitor must answer before texts with personal data are signed.

import { h } from "./dom.js";

/** What the visitor can answer. Closing the dialog in any other way means going back. */
export const Choice = Object.freeze({ SKIP: "skip", KEEP: "keep", BACK: "" });

/**
 * Show what the gateway has found, and return the visitor's `Choice`.
 *
 * @param {{index: number, found: string}[]} flagged
 * @returns {Promise<string>}
 */
export function askAboutPersonalData(flagged) {
  const button = (choice, text) => h("button", { type: "button", click: () => dialog.close(choice) }, text);
  const entries = flagged.map(({ index, found }) => h("li", {}, `Text ${index + 1}: ${found}`));
  const dialog = h(
    "dialog",
    { "aria-labelledby": "personal-title" },
    h("h2", { id: "personal-title" }, "This looks like personal data"),
    h("p", {}, "Nothing is published yet. Once it is, nobody can take it back."),
    h("ul", {}, entries),
    button(Choice.BACK, "Go back"),
    button(Choice.SKIP, "Leave these texts out"),
    button(Choice.KEEP, "Publish them anyway"),
  );
  document.body.append(dialog);
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => {
      dialog.remove();
      resolve(dialog.returnValue);
    });
  });
}
