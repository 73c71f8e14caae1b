// Adding many rows of a table at once, pasted from a spreadsheet or picked as a CSV file.

import { filePicker, h, reporting } from "../dom.js";
import { t } from "../words.js";
import { doubtAbout, parseCell } from "./fields.js";
import { checkCell, columnsAsked } from "./items.js";

const KINDS = ["number", "category", "text"];
const DELIMITERS = ["\t", ";", ","];
const MAX_FILE_BYTES = 1_000_000;
const MAX_REMARKS = 10;

/** Return whether a campaign's items are rows that a spreadsheet can hold. */
export function canPaste(campaign) {
  const columns = columnsAsked(campaign, "each");
  return !campaign.has_prompts && columns.length > 1 && columns.every(({ kind }) => KINDS.includes(kind));
}

/** @returns {{cells: string[], source: string}[]} The rows that are not empty, quoted as in RFC 4180, with their text. */
function splitRows(text, delimiter) {
  const cell = new RegExp(`(?:"((?:[^"]|"")*)"|([^${delimiter}\\n]*))(${delimiter}|\\n|$)`, "y");
  const rows = [];
  let [cells, start, end] = [[], 0, ""];
  while (cell.lastIndex < text.length || end === delimiter) {
    const match = cell.exec(text);
    cells.push(match[1]?.replace(/""/g, '"') ?? match[2]);
    end = match[3];
    if (end === delimiter) continue;
    rows.push({ cells, source: text.slice(start, cell.lastIndex - end.length) });
    [cells, start] = [[], cell.lastIndex];
  }
  return rows.filter((row) => row.cells.some((each) => each.trim()));
}

/** Return a text's rows, its header if it has one, and the position of each of the `columns` in a row. */
function readTable(text, columns) {
  const width = (delimiter) => splitRows(text, delimiter)[0]?.cells.length ?? 0;
  const delimiter =
    DELIMITERS.find((each) => width(each) >= columns.length) ?? DELIMITERS.find((each) => width(each) > 1);
  const rows = splitRows(text, delimiter ?? ",");
  const titles = rows[0]?.cells.map((each) => each.trim().toLowerCase()) ?? [];
  const named = columns.map(({ name }) => titles.indexOf(name.toLowerCase()));
  const missing = columns.filter((_, index) => named[index] < 0);
  // A value may happen to equal its column's name, but not most values of a row.
  if (2 * missing.length >= columns.length) return { rows, positions: [...columns.keys()], size: columns.length };
  if (missing.length > 0) throw new Error(t("“{column}” is missing.", { column: missing[0].name }));
  return { header: rows[0], rows: rows.slice(1), positions: named, size: titles.length };
}

/** Add a text's rows. Return the text of those that were refused, and what to say about them and about doubtful values. */
async function addRows(text, columns, append) {
  const { header, rows, positions, size } = readTable(text, columns);
  const [refused, errors, doubts] = [[], new Set(), []];
  for (const { cells, source } of rows) {
    try {
      if (cells.length !== size)
        throw new Error(t("A row has {count} values instead of {size}.", { count: cells.length, size }));
      const values = columns.map((column, index) => parseCell(column, cells[positions[index]]));
      for (const [index, column] of columns.entries()) checkCell(column, values[index]);
      const number = await append(new Map(columns.map(({ name }, index) => [name, values[index]])));
      const found = columns.map((column, index) => doubtAbout(column, values[index])).filter(Boolean);
      doubts.push(...found.map((doubt) => `${t("Item {number}", { number })}: ${doubt}`));
    } catch (error) {
      refused.push(source);
      errors.add(error.message);
    }
  }
  const remarks = [...errors, ...doubts];
  const summary = [
    t("{count} added.", { count: rows.length - refused.length }),
    refused.length > 0 && t("Not added, and still in the field: {count}.", { count: refused.length }),
    ...remarks.slice(0, MAX_REMARKS),
    remarks.length > MAX_REMARKS && t("Further remarks: {count}.", { count: remarks.length - MAX_REMARKS }),
  ];
  const rest = refused.length > 0 ? [header?.source, ...refused].filter(Boolean).join("\n") : "";
  return { rest, message: summary.filter(Boolean).join("\n") };
}

/** Return the text of a file in UTF-8. Another encoding would silently spoil every accent. */
async function readFile(file) {
  if (file.size > MAX_FILE_BYTES) throw new Error(t("This file is too large. Paste some of its rows."));
  const bytes = await new Response(file).arrayBuffer();
  try {
    return new TextDecoder("utf-8", { fatal: true }).decode(bytes);
  } catch (cause) {
    throw new Error(t("Save this file as CSV in UTF-8, or paste its rows."), { cause });
  }
}

/**
 * Return the controls with which a visitor adds many rows.
 * @param {any[]} columns
 * @param {(cells: Map<string, any>) => Promise<number>} append Adds an item, and returns its number in the draft.
 * @param {() => void} onChange Called when the page itself has changed the text in the field.
 */
export function pasteControls(columns, append, onChange) {
  const area = h("textarea", { rows: 4, dir: "auto", wrap: "off", spellcheck: "false" });
  const add = async () => {
    if (area.readOnly) return t("Preparing …"); // a second tap would add them again
    area.readOnly = true;
    try {
      const { rest, message } = await addRows(area.value, columns, append);
      area.value = rest;
      return message;
    } finally {
      area.readOnly = false;
      onChange();
    }
  };
  const pick = async ([file]) => {
    if (area.value.trim()) throw new Error(t("First add or delete the rows in the field."));
    area.value = await readFile(file);
    return add();
  };
  const picker = filePicker(t("Pick a CSV file"), { accept: ".csv,.tsv,.txt,text/csv" }, pick);
  picker.classList.add("secondary");
  const order = t("Begin with a row of the columns' names, or keep this order:");
  const details = h(
    "details",
    {},
    h("summary", {}, t("Many rows at once")),
    h("p", { class: "quiet" }, order, " ", h("bdi", {}, new Text(columns.map(({ name }) => name).join(", ")))),
    h("label", {}, t("Rows from a spreadsheet"), area),
    h(
      "div",
      { class: "row" },
      picker,
      h("button", { type: "button", click: reporting("add-status", add) }, t("Add these rows")),
    ),
  );
  area.addEventListener("change", () => area.value && details.setAttribute("open", "")); // as after a reload
  return details;
}
