// What people have said about pairs of answers: which model wins, and where they disagree.

import { bdi, buttonBar, h, hint, inlineRow, panel, paragraph, table, tile, tileList } from "./dom.js";
import { count } from "./format.js";

const percent = (share) => `${Math.round(100 * share)}%`;

/** Create the panels of a campaign's page about its judged answers. */
export function judgingPanels(number, judging) {
  const { pairs, lacking_judges: lacking, decided, contested, written, guessers, models } = judging;
  const link = h("a", { class: "button", href: `#review/${number}?disagreements=true` }, "See where people disagree");
  const guesses = guessers.map(([name, size]) =>
    paragraph(`Left out: ${count(size)} judgments by `, bdi(name), ", which are no better than guesses."),
  );
  return [
    models.length > 0 && modelShares(models),
    panel(
      "Judged answers",
      tileList(
        tile("Pairs judged", count(pairs), lacking > 0 && `${count(lacking)} need more judges`),
        tile("With a winner", count(decided), "these can be trained on"),
        tile("Contested", count(contested), "each answer has a vote"),
        tile("Written answers", count(written)),
      ),
      guesses,
      contested > 0 && buttonBar(link),
    ),
  ];
}

function modelShares(models) {
  const [best, ...others] = models;
  const isClear = others.length === 1 ? best.low > 0.5 : others.every((each) => best.low > each.high);
  const columns = [
    ["Model", (each) => bdi(each.model)],
    ["Share of wins", (each) => percent(each.share), "number"],
    ["Likely between", (each) => `${percent(each.low)} and ${percent(each.high)}`, "number"],
    ["Prompts", (each) => count(each.prompts), "number"],
  ];
  return panel(
    "Which model people prefer",
    isClear ? paragraph("People prefer ", bdi(best.model), ".") : paragraph("No model is clearly ahead so far."),
    table("Share of wins by model", columns, models),
    hint("A tie counts half. The range is a 95% interval. The judges cannot see which model wrote an answer."),
  );
}

// A text node is never clipped, and the organizer must see all that was judged.
const whole = (title, text) => [
  h("span", { class: "quiet" }, title),
  h("div", { class: "content", dir: "auto" }, document.createTextNode(text)),
];

/** Create a page of the review with pairs on which people disagree. */
export function disagreementList({ total, between_groups: betweenGroups, pairs }) {
  if (total === 0) return hint("So far, there is no pair of which each answer has a vote.");
  const columns = [
    ["Who", ([name]) => bdi(name)],
    ...["For A", "For B", "Tie"].map((title, at) => [title, (row) => count(row[at + 1]), "number"]),
  ];
  const card = ({ prompt, answers, votes, has_opposed_groups: isOpposed }) =>
    h(
      "li",
      { class: "panel" },
      isOpposed && inlineRow(h("span", { class: "tag bad" }, "groups differ")),
      h(
        "div",
        { class: "cells" },
        whole("Prompt", prompt),
        whole("Answer A", answers[0]),
        whole("Answer B", answers[1]),
      ),
      table("Votes", columns, votes),
    );
  return [
    paragraph(`Pairs on which people disagree: ${count(total)}. Those on which groups do: ${count(betweenGroups)}.`),
    hint("The dataset follows the majority, and marks the pairs on which groups differ."),
    h("ul", { class: "items long" }, pairs.map(card)),
  ];
}
