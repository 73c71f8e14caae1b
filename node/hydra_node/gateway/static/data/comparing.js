// The fields in which a visitor compares two answers to a prompt. datasets/judgments.py defines the columns.
// The controls stand for places on the screen. Which answer has which place differs between devices and between pairs,
// so a habit of tapping the upper one agrees with nobody else's.

import { h } from "../dom.js";
import { t } from "../words.js";
import { Fields } from "./fields.js";
import { columnsAsked } from "./items.js";

/** @import { Prompt } from "./items.js" */

const ORDER = "hydra-order";
const SPEAKERS = { user: t("Question"), assistant: t("Earlier answer"), system: t("Instructions") };

/** Return whether this device shows a pair's second answer first. That stays the same after a reload. */
function isSwapped({ hash }) {
  if (!localStorage.getItem(ORDER)) localStorage.setItem(ORDER, String(crypto.getRandomValues(new Uint32Array(1))[0]));
  const bits = ((Number.parseInt(hash.slice(0, 8), 16) | 1) & Number(localStorage.getItem(ORDER))) >>> 0;
  return bits.toString(2).replace(/0/g, "").length % 2 === 1;
}

// As a node, because `h` shortens strings, and an answer must be read to its end.
const wholeText = (text) => h("div", { class: "whole", dir: "auto" }, new Text(text));

/** Two answers to choose between, a tie, and a place for the visitor's own answer. */
export class Comparison {
  /** @type {Fields} */
  fields;
  _choices = ["a", "b", "tie"];
  _boxes = this._choices.map(() => h("input", { type: "radio", name: "choice-answer" }));
  _answers = [h("div"), h("div")];
  _own = h("textarea", { id: "own-answer", rows: 5, dir: "auto", "aria-label": t("Your own answer") });
  _writing = h(
    "details",
    {},
    h("summary", {}, t("Write a better answer")),
    this._own,
    h("p", { class: "quiet" }, t("Also choose above which of the two comes closer.")),
  );

  constructor(campaign) {
    const [choice, own] = columnsAsked(campaign, "each");
    const titles = [
      t("The first answer is better"),
      t("The second answer is better"),
      t("They are equally good or bad"),
    ];
    const card = (title, at) =>
      h("label", { class: "option" }, this._answers[at], h("span", { class: "check" }, this._boxes[at], title));
    const cards = h("div", { class: "options" }, titles.map(card));
    const legend = h("legend", {}, t("Which answer is better?"));
    this._own.addEventListener("change", () => this.isWriting && this._writing.setAttribute("open", "")); // on a reload
    const choosing = {
      element: h("fieldset", {}, legend, cards),
      read: () => this._read(),
      clear: () => this._clear(),
    };
    const writing = { element: this._writing, read: () => this._own.value.trim(), clear() {} };
    this.fields = new Fields(
      new Map([
        [choice, choosing],
        [own, writing],
      ]),
    );
  }

  /** Whether the visitor has typed an answer that is not added yet. */
  get isWriting() {
    return this._own.value.trim() !== "";
  }

  /**
   * Show a pair's answers, and return the elements of its prompt.
   * @param {Prompt} pair
   */
  show(pair) {
    const answers = pair.cells.slice(-2);
    this._choices = isSwapped(pair) ? ["b", "a", "tie"] : ["a", "b", "tie"];
    if (isSwapped(pair)) answers.reverse();
    for (const [at, place] of this._answers.entries()) place.replaceChildren(wholeText(answers[at].text));
    const turn = ({ name, text }) =>
      h("div", {}, h("span", { class: "quiet" }, SPEAKERS[name] ?? name), wholeText(text));
    return [h("div", { class: "turns" }, pair.cells.slice(0, -2).map(turn))];
  }

  _read() {
    const choice = this._choices.find((_, at) => this._boxes[at].checked);
    if (!choice) throw new Error(t("Choose the better answer first, or say that they are equal."));
    return choice;
  }

  _clear() {
    for (const box of this._boxes) box.checked = false;
    this._own.value = "";
    this._writing.removeAttribute("open");
  }
}
