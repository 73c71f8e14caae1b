// Translation. As in gettext, an English text is its own key, and is shown wherever a translation has none for it.
// scripts/page_words.py collects the texts into words.json, so the first argument of `t` must be a literal.

import { isHosted } from "./site.js";
import translation from "./translation.js";

const PLACEHOLDER = /\{(\w+)\}/g;
const MAX_MESSAGE = 1000; // bounds the backtracking of a pattern with several placeholders
const words = new Map(Object.entries(translation.words));

/** The page's BCP 47 language tag. */
export const language = translation.language;

/** Return a text in the page's language, with `values` in its {placeholders}. */
export function t(english, values = {}) {
  return (words.get(english) ?? plain(english)).replace(PLACEHOLDER, (_, name) => isolate(values[name]));
}

/** A host's people have never heard of a gateway. */
const plain = (english) => (isHosted ? english.replace(/gateway/g, "host") : english);

/** Keep a value such as "2 HYDRA" from being reordered with the right-to-left words around it. */
function isolate(value) {
  return translation.direction === "rtl" ? `\u2068${value}\u2069` : String(value);
}

/** Translate a campaign's title or consent if it consists of Hydra's own sentences. A sponsor's words stay as they are. */
export function translateDefault(text) {
  const [number = ""] = / \(\d+\)$/.exec(text) ?? []; // which tells campaigns with one default title apart
  const sentences = text
    .slice(0, text.length - number.length)
    .replace(/\. /g, ".\n")
    .split("\n");
  if (!sentences.every((each) => words.has(each))) return text;
  return sentences.map((each) => words.get(each)).join(" ") + number;
}

/** Translate a message of the gateway, whose values are already filled in. Semicolons separate its clauses. */
export function translateMessage(message) {
  return message.slice(0, MAX_MESSAGE).split("; ").map(translateClause).join("; ");
}

function translateClause(clause) {
  if (words.has(clause)) return words.get(clause);
  // The longest first, or "{count} samples" would match every sentence that ends in that word.
  for (const english of [...words.keys()].sort((a, b) => b.length - a.length)) {
    const escaped = english.replace(/[.*+?^$()|[\]\\]/g, "\\$&");
    const match = new RegExp(`^${escaped.replace(PLACEHOLDER, "(?<$1>.+)")}$`).exec(clause);
    if (match) return t(english, match.groups);
  }
  return plain(clause);
}

/** Translate the texts of index.html. Call it before any data is shown, which must stay as it is. */
export function translateDocument() {
  Object.assign(document.documentElement, { lang: language, dir: translation.direction });
  const texts = document.createTreeWalker(document.documentElement, NodeFilter.SHOW_TEXT);
  while (texts.nextNode()) {
    const node = texts.currentNode;
    node.nodeValue = words.get(node.nodeValue.trim()) ?? node.nodeValue;
  }
  for (const element of document.querySelectorAll("[aria-label]")) {
    element.setAttribute("aria-label", t(element.getAttribute("aria-label")));
  }
}
