// The field in which a person writes what a recording says.

import { h } from "../dom.js";
import { t } from "../words.js";

/**
 * Return a text area that holds `text`, and an element with it and a button for each of the `letters`.
 * @param {string} text
 * @param {string[]} letters Those of the language that a phone's keyboard may lack.
 */
export function transcriptField(text, letters) {
  // A keyboard would otherwise correct the words toward another language.
  const plain = { spellcheck: "false", autocorrect: "off", autocapitalize: "off", autocomplete: "off" };
  const area = h("textarea", { class: "transcript", rows: 3, dir: "auto", "aria-label": t("What is said"), ...plain });
  area.value = text;
  const insert = (letter) => {
    area.setRangeText(letter, area.selectionStart, area.selectionEnd, "end");
    area.focus();
    area.dispatchEvent(new Event("input", { bubbles: true }));
  };
  const mousedown = (event) => event.preventDefault(); // the keyboard stays open, and the cursor where it is
  const keys = letters.map((letter) =>
    h("button", { type: "button", class: "secondary", mousedown, click: () => insert(letter) }, letter),
  );
  return { area, element: h("div", {}, area, h("div", { class: "letters" }, keys)) };
}
