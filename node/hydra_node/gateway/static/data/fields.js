// The control with which a visitor fills in each kind of column.

import { filePicker, h } from "../dom.js";
import { t } from "../words.js";
import { checkCell, previewCell, showCells, titleOf } from "./items.js";
import { decodePhoto } from "./photos.js";
import { audioField } from "./recorder.js";

/**
 * @typedef {object} Field
 * @property {HTMLElement} element
 * @property {() => any} read Returns the value, or null if there is none. Throws if what was entered is none.
 * @property {() => void} clear
 * @property {() => boolean} [isInUse] Whether it holds or is taking a recording or photo. Only such fields have these.
 * @property {() => any} [media] Returns that recording or photo, or null.
 * @property {(value: any) => void} [show] Puts one back.
 */

const MAX_CHOICES_LISTED = 8;
const TAP_MS = 500;
const INVISIBLE = /[\p{Bidi_Control}\u200b\ufeff]/gu; // pasted along with a name, they would make it another category
const NUMBER = /^[-+]?(\d+(\.\d*)?|\.\d+)(e[-+]?\d+)?$/i;
const LARGEST_NUMBER = 3.4028234663852886e38; // of a float32, as in datasets/cells.py
const DECIMAL_COMMA = /[,\u066b]/; // the second is Arabic
const LIKE_THOUSANDS = /^[-+]?[1-9]\d{0,2},\d{3}$/;

/** The form controls for some of a campaign's columns, which are read and cleared together. */
export class Fields {
  /** @type {Map<any, Field>} */
  _byColumn;

  constructor(byColumn = new Map()) {
    this._byColumn = byColumn;
  }

  /**
   * Create fields for `columns`. Numbers and open categories start with the `saved` values.
   * `onTaken` is called after each new recording or photo.
   */
  static of(columns, saved = new Map(), onTaken = async () => {}) {
    const create = (column) => FIELDS[column.kind](column, saved.get(column.name) ?? null, onTaken);
    return new Fields(new Map(columns.map((each) => [each, create(each)])));
  }

  /** Whether the visitor has begun to fill them in. */
  get isInUse() {
    const isTyped = (element) =>
      [...element.querySelectorAll("input, textarea, select")].some((control) =>
        control.type === "radio" ? control.checked : control.value,
      );
    return [...this._byColumn.values()].some((each) => each.isInUse?.() ?? isTyped(each.element));
  }

  /** The recordings and photos by column name, with null for all other columns. */
  get media() {
    return new Map([...this._byColumn].map(([column, field]) => [column.name, field.media?.() ?? null]));
  }

  /** Put back the recordings and photos among these cells. */
  showMedia(cells) {
    for (const [column, field] of this._byColumn) field.show?.(cells.get(column.name) ?? null);
  }

  get elements() {
    return [...this._byColumn.values()].map((each) => each.element);
  }

  /** Return the values by column name. Throws if one is missing or does not fit. */
  read() {
    const cells = new Map();
    for (const [column, field] of this._byColumn) {
      cells.set(column.name, field.read());
      checkCell(column, cells.get(column.name));
    }
    return cells;
  }

  clear() {
    for (const field of this._byColumn.values()) field.clear();
  }
}

/**
 * Return the <option> elements for some names. Each has its index as its value, and the one at `chosen` is selected.
 */
export function options(names, chosen = 0) {
  return names.map((name, value) => h("option", { value, selected: value === chosen }, name));
}

/** Return the buttons that pass photos from the camera or the gallery to `onFiles`. */
export function photoPickers(onFiles, multiple) {
  const camera = filePicker(t("Take a photo"), { accept: "image/*", capture: "environment" }, onFiles);
  const gallery = filePicker(t("Pick photos"), { accept: "image/*", multiple }, onFiles);
  gallery.classList.add("secondary");
  return h("div", { class: "row" }, camera, gallery);
}

/** @returns {Field} A labeled control, whose text `parse` converts unless it is empty. */
function inputField(name, control, parse, ...more) {
  return {
    element: h("div", {}, h("label", {}, h("bdi", {}, titleOf(name)), control), ...more),
    read() {
      // Browsers report what they cannot parse as empty, which would pass for a missing value.
      if (control.validity.badInput) throw new Error(t("“{column}” is not valid.", { column: titleOf(name) }));
      const text = control.value.trim();
      return text ? parse(text) : null;
    },
    clear() {
      control.value = "";
    },
  };
}

/** Return why a column's value may be a typing mistake, or "". It is a guess, so the value may still be sent. */
export function doubtAbout({ name, kind, asked, names, has_all_names: hasAllNames, usual }, value) {
  if (value === null || asked !== "each") return "";
  const words = { column: titleOf(name), value };
  if (usual && (value < usual[0] || value > usual[1])) {
    return t("For “{column}”, {value} is far from all examples. Check it.", words);
  }
  const isNew = kind === "category" && hasAllNames && names.length > 0 && !names.includes(value);
  return isNew ? t("For “{column}”, no example has “{value}”. Check its spelling.", words) : "";
}

/** @returns {Field} The same field, which says beneath its `input` what is wrong or doubtful. */
function warning(column, input, plain) {
  const note = h("p", { class: "bad", role: "status" });
  const show = (isFinished) => {
    const isBegun = column.names.some((each) => each.toLowerCase().startsWith(input.value.trim().toLowerCase()));
    try {
      note.textContent = isBegun && !isFinished ? "" : doubtAbout(column, plain.read());
    } catch (error) {
      note.textContent = isFinished ? error.message : "";
    }
  };
  input.addEventListener("input", () => show(false));
  // The field is left by a tap on another control, which a new line must not move from under the finger.
  input.addEventListener("change", () => setTimeout(() => show(true), TAP_MS));
  plain.element.append(note);
  return {
    ...plain,
    clear() {
      plain.clear();
      note.textContent = "";
    },
  };
}

/** Return the value of a number, category or text as a spreadsheet writes it, or null for none. Throws if it is invalid. */
export function parseCell({ name, kind, date, names, role }, written) {
  const [text, column] = [written.trim(), titleOf(name)];
  if (!text || kind === "text") return text || null;
  if (kind === "number") return date ? parseMoment(text, column) : parseNumber(text, column);
  const value = parseCategory(text, names);
  if (role === "label" && !names.includes(value)) throw new Error(t("“{column}” is not valid.", { column }));
  return value;
}

/** Return the seconds since 1970 of a date in ISO 8601. In other forms, the day cannot be told from the month. */
function parseMoment(text, column) {
  const [, day, time = "00:00"] = /^(\d{4}-\d\d-\d\d)(?:[T ](\d\d:\d\d(?::\d\d)?))?$/.exec(text) ?? [];
  const moment = new Date(`${day}T${time}Z`);
  // Some browsers take February 30 for a day in March.
  if (moment.toJSON()?.startsWith(day)) return moment.getTime() / 1000;
  throw new Error(t("Write “{column}” as year, month and day, such as 2024-12-31.", { column }));
}

const textArea = () => h("textarea", { rows: 2, dir: "auto" });

/** Return a digit of any script as 0 to 9. Unicode keeps the ten digits of a script in order. */
function digitValue(digit) {
  let before = 0;
  while (/\p{Nd}/u.test(String.fromCodePoint(digit.codePointAt(0) - before - 1))) before += 1;
  return String(before % 10);
}

/** Read a number with a decimal point or comma. Throws if it is none, is ambiguous or would be rounded. */
function parseNumber(typed, column) {
  const digits = typed.replace(INVISIBLE, "").replace(/\p{Nd}/gu, digitValue);
  if (LIKE_THOUSANDS.test(digits)) {
    const readings = { whole: digits.replace(",", ""), decimal: digits.replace(",", ".") };
    throw new Error(t("For “{column}”, write either {whole} or {decimal}.", { column, ...readings }));
  }
  const text = digits.replace(DECIMAL_COMMA, ".");
  const value = Number(text);
  if (!NUMBER.test(text)) throw new Error(t("“{column}” is not valid.", { column }));
  if (Math.abs(value) > LARGEST_NUMBER) throw new Error(t("“{column}” is too large.", { column }));
  const isRounded = /^[-+]?\d+$/.test(text) && BigInt(text) !== BigInt(value);
  if (isRounded) throw new Error(t("“{column}” has too many digits.", { column }));
  return value;
}

function numberField(column, saved) {
  const { name, date } = column;
  if (date) return dateField(name, saved);
  // The type "number" drops the keys that it does not expect, so 47,3 would become 473.
  const input = h("input", { type: "text", dir: "ltr", autocomplete: "off", value: String(saved ?? "") });
  return warning(
    column,
    input,
    inputField(name, input, (text) => parseNumber(text, titleOf(name))),
  );
}

/** @returns {Field} Seconds since 1970. Most tables have no time of day, so that may be left out. */
function dateField(name, saved) {
  const moment = saved === null ? "" : new Date(1000 * saved).toISOString();
  const part = (title, type, value) => {
    const input = h("input", { type, value });
    return inputField(title, input, () => input.valueAsNumber / 1000);
  };
  const day = part(name, "date", moment.slice(0, 10));
  const time = part(t("Time, if any"), "time", moment.slice(11, 16));
  return {
    element: h("div", { class: "row" }, day.element, time.element),
    read() {
      if (day.read() !== null) return day.read() + (time.read() ?? 0);
      if (time.read() !== null) throw new Error(t("“{column}” is not valid.", { column: titleOf(name) }));
      return null;
    },
    clear() {
      day.clear();
      time.clear();
    },
  };
}

/** Return a category as `names` spell it if only the case differs, since it would otherwise be a new one. */
function parseCategory(typed, names) {
  const text = typed.replace(INVISIBLE, "").trim().normalize("NFC");
  const matches = names.filter((each) => each.toLowerCase() === text.toLowerCase());
  return (matches.length === 1 ? matches[0] : text) || null;
}

function categoryField(column, saved) {
  const { name, names, role } = column;
  if (role !== "label") {
    const list = `names-${encodeURIComponent(name)}`;
    const input = h("input", { type: "text", dir: "auto", autocapitalize: "off", list, value: saved ?? "" });
    const suggestions = names.map((value) => h("option", { value }));
    const plain = inputField(
      name,
      input,
      (text) => parseCategory(text, names),
      h("datalist", { id: list }, suggestions),
    );
    return warning(column, input, plain);
  }
  // Nothing is chosen at first, because people tend to accept a default.
  if (names.length <= MAX_CHOICES_LISTED) return choiceField(column);
  return inputField(name, h("select", {}, h("option"), options(names, -1)), (position) => names[position]);
}

/** @returns {Field} */
function choiceField({ name, names }) {
  const boxes = names.map(() => h("input", { type: "radio", name: `choice-${name}` }));
  const labels = names.map((each, index) => h("label", { class: "check" }, boxes[index], h("bdi", {}, each)));
  return {
    element: h("fieldset", {}, h("legend", {}, h("bdi", {}, titleOf(name))), labels),
    read: () => names.find((_, index) => boxes[index].checked) ?? null,
    clear() {
      for (const box of boxes) box.checked = false;
    },
  };
}

/** @returns {Field} One exchange of a conversation, or the half of it that the column holds. */
function messagesField(column) {
  const turn = (name, role) => inputField(name, textArea(), (content) => ({ role, content }));
  const turns = [];
  if (column.role !== "completion") turns.push(turn(t("Question"), "user"));
  if (column.role !== "prompt") turns.push(turn(t("Answer"), "assistant"));
  return {
    element: h("div", {}, ...turns.map((each) => each.element)),
    read() {
      const messages = turns.map((each) => each.read());
      return messages.includes(null) ? null : messages;
    },
    clear() {
      for (const each of turns) each.clear();
    },
  };
}

/** @returns {Field} */
function imageField(column, _saved, onTaken) {
  let photo = null;
  const shown = h("div", { class: "picked" });
  const show = (value) => {
    photo = value;
    shown.replaceChildren(...showCells(photo ? [previewCell(column, photo)] : []));
  };
  const pick = async ([file]) => {
    show(await decodePhoto(file, column.shape));
    await onTaken();
  };
  return {
    element: h("div", {}, photoPickers(pick, false), shown),
    read: () => photo,
    isInUse: () => photo !== null,
    media: () => photo,
    show,
    clear: () => show(null),
  };
}

const FIELDS = {
  audio: audioField,
  image: imageField,
  number: numberField,
  category: categoryField,
  messages: messagesField,
  text: ({ name }) => inputField(name, textArea(), (text) => text),
};

/** Return whether the page has a field for all that a campaign asks for, and an upload has room for an item. */
export function canCollect({ columns, max_items: most }) {
  return most > 0 && columns.every((column) => column.asked === "never" || column.kind in FIELDS);
}
