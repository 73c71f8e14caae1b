// The question that a visitor must answer before items with personal data are signed.

import { askVisitor, h } from "../dom.js";
import { t, translateMessage } from "../words.js";

/** What the visitor can answer. Closing the dialog in any other way means going back. */
export const Choice = Object.freeze({ SKIP: "skip", KEEP: "keep", BACK: "" });

/**
 * Show what the gateway has found, and return the visitor's `Choice`.
 *
 * @param {{index: number, kind: string, masked: string}[]} flagged
 */
export function askAboutPersonalData(flagged) {
  const entries = flagged.map(({ index, kind, masked }) =>
    h("li", {}, t("Item {number}: {kind} {masked}", { number: index + 1, kind: translateMessage(kind), masked })),
  );
  const warning = h("p", {}, t("Nothing is submitted yet. Once it is, copies of it cannot be recalled."));
  return askVisitor(t("This looks like personal data"), [warning, h("ul", {}, entries)], {
    [Choice.SKIP]: t("Leave these items out"),
    [Choice.KEEP]: t("Submit them anyway"),
  });
}
