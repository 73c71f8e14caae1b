// Items as the page keeps, shows and uploads them. datasets/items.py defines the bytes of a cell.

import { h } from "../dom.js";
import { t } from "../words.js";
import { playButton } from "./audio.js";

/** @typedef {{name: string, text?: string, image?: string, clip?: Int16Array}} Preview A cell as it is shown. */
/**
 * @typedef {object} Prompt
 * @property {number} index
 * @property {string} hash The hash of its content, which is the same in every campaign.
 * @property {Preview[]} cells
 * @property {any} [version] The campaign's `prompts_version` when it was fetched.
 */
/**
 * @typedef {object} Item
 * @property {number} id Grows with the time at which it was added.
 * @property {Map<string, any>} cells The visitor's cells by column name.
 * @property {Prompt} [prompt]
 * @property {any} campaign The description of its campaign, which the gateway no longer gives once that has closed.
 * @property {string} account Whose it is on a host's page.
 * @property {string} draft Names that campaign and that account.
 * @property {string} stage One of the stages in unsent.js.
 * @property {string} [heldBy] The tab whose fields hold it, until it is added. Cells may then be missing.
 * @property {string} [refusal] Why it has come back into its draft.
 */

const MISSING = 0xffff_ffff;
const SUMMARY_CHARACTERS = 120;
const TEXTUAL = ["text", "category", "messages"];

// The names by which Hydra recognizes columns are English, whatever the sponsor's language.
const TITLES = new Map(
  Object.entries({
    prompt: t("Question"),
    question: t("Question"),
    completion: t("Answer"),
    label: t("Label"),
    text: t("Text"),
    image: t("Photo"),
  }),
);

/** Return what the page calls the column with this name. */
export const titleOf = (name) => TITLES.get(name) ?? name;

/** Return the columns that the visitor is `asked` for: "once", for "each" item, or "never", as for a prompt's. */
export const columnsAsked = (campaign, asked) => campaign.columns.filter((column) => column.asked === asked);

/** Throw unless a value, which is null if it is missing, can be sent for a column. */
export function checkCell(column, value) {
  if (value === null) {
    if (column.optional) return;
    if (column.kind === "audio") throw new Error(t("Make a recording first."));
    throw new Error(t("“{column}” is missing.", { column: titleOf(column.name) }));
  }
  if (!(TEXTUAL.includes(column.kind) && column.shape.length > 0)) return;
  const text = typeof value === "string" ? value : JSON.stringify(value);
  const { read } = new TextEncoder().encodeInto(text, new Uint8Array(column.shape[0]));
  if (read === text.length) return;
  const excess = { start: previewCell(column, value).text.slice(0, 30), count: [...text.slice(read)].length };
  throw new Error(t("“{start}…” is too long by {count} characters.", excess));
}

/**
 * Encode items as the body of an upload, in the format of gateway/data/uploads.py. That is little-endian, as browsers'
 * typed arrays are.
 */
export function encode(campaign, items) {
  const columns = campaign.columns.filter((column) => column.asked !== "never");
  const records = items.flatMap(({ cells, prompt }) => {
    const row = new Blob(columns.flatMap((column) => encodeCell(column, cells.get(column.name) ?? null)));
    return [Uint32Array.of(prompt?.index ?? 0, row.size), row];
  });
  return new Blob(records);
}

function encodeCell({ kind }, value) {
  if (value === null) return [Uint32Array.of(MISSING)];
  const cell = new Blob(cellParts(kind, value));
  return [Uint32Array.of(cell.size), cell];
}

function cellParts(kind, value) {
  if (kind === "number") return [Float64Array.of(value + 0)]; // which turns -0 into 0
  if (kind === "image") return [Uint16Array.of(value.height, value.width), value.pixels];
  return [Array.isArray(value) ? JSON.stringify(value) : value];
}

/** @returns {Preview[]} An item's prompt, and those of its `columns` that have a value. */
export function previewItem(columns, { cells, prompt = null }) {
  const filled = columns.filter(({ name }) => cells.get(name) !== null);
  return [...(prompt?.cells ?? []), ...filled.map((column) => previewCell(column, cells.get(column.name)))];
}

/**
 * Convert the value of one cell to the text, thumbnail or clip with which it is shown.
 * @returns {Preview}
 */
export function previewCell({ name, kind, date }, value) {
  if (kind === "audio") return { name, clip: value };
  if (kind === "image") return { name, image: value.thumbnail };
  if (kind === "messages") return { name, text: value.map((each) => each.content).join("\n") };
  if (!date) return { name, text: String(value) };
  const moment = new Date(1000 * value).toISOString().slice(0, 16);
  return { name, text: moment.replace("T00:00", "").replace("T", " ") };
}

/** @returns {Preview[]} The cells of an example or a prompt, whose clips the gateway sends in base64. */
export function parsePreviews(cells) {
  const decode = (clip) => new Int16Array(Uint8Array.from(atob(clip), (byte) => byte.charCodeAt(0)).buffer);
  return cells.map((cell) => (cell.clip ? { ...cell, clip: decode(cell.clip) } : cell));
}

/** Return the cells of a judgment as its judge knows it, who has seen no answers a and b. Return null for other cells. */
function summarizeJudgment(cells) {
  const texts = new Map(cells.map(({ name, text }) => [name, text]));
  if (!["answer_a", "answer_b", "choice", "own_answer"].every((name) => texts.has(name))) return null;
  const short = (text) => (text.length > SUMMARY_CHARACTERS ? `${text.slice(0, SUMMARY_CHARACTERS)}…` : text);
  const summary = [
    [t("Question"), short(texts.get("user") ?? texts.get("prompt") ?? "")],
    [t("Your choice"), short(texts.get(`answer_${texts.get("choice")}`) ?? t("They are equally good or bad"))],
    [t("Your own answer"), texts.get("own_answer")],
  ];
  return summary.filter(([, text]) => text).map(([name, text]) => ({ name, text }));
}

/**
 * Return the elements that show some cells: a text, an image, or a button that plays a clip.
 * @param {Preview[]} given
 */
export function showCells(given) {
  const cells = summarizeJudgment(given) ?? given;
  const needsNames = cells.filter((cell) => cell.text).length > 1;
  return cells.map(({ name, text, image, clip }) => {
    if (clip) return playButton(clip);
    if (image) return h("img", { src: image, alt: t("Photo") });
    // As a node, because `h` shortens strings, and a prompt must be read to its end.
    const value = h("div", { dir: "auto" }, new Text(text));
    return h("div", { class: "cell" }, needsNames && h("bdi", { class: "quiet" }, titleOf(name)), value);
  });
}

/** Return a list's entry for a row's cells. Photos lie side by side, and all else takes a line. */
export function listEntry(cells, ...more) {
  return h("li", { class: cells.some((cell) => cell.image) ? "photo" : "text" }, showCells(cells), ...more);
}
