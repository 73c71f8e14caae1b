// DOM helpers. Strings always become text nodes and are never parsed as HTML, which prevents XSS.

const MAX_TEXT = 2000;

/** Create an HTML element. Function-valued attributes become event listeners. */
export function h(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") element.addEventListener(name, value);
    else if (value !== null && value !== undefined && value !== false)
      element.setAttribute(name, value === true ? "" : value);
  }
  const present = children.flat(9).filter((child) => child !== null && child !== undefined && child !== false);
  element.append(...present.map(clip));
  return element;
}

const clip = (child) => (typeof child === "string" && child.length > MAX_TEXT ? `${child.slice(0, MAX_TEXT)}…` : child);

/** @returns {any} The element with this ID, whose kind the caller knows from index.html. */
export const at = (id) => document.getElementById(id);

/** Replace an element's children, preserving focus and open <details> elements. */
export function show(id, ...children) {
  const place = at(id);
  const open = new Set([...place.querySelectorAll("details[open]")].map((each) => each.id));
  const focused = place.contains(document.activeElement) ? document.activeElement.id : "";
  place.replaceChildren(...children.flat(9).filter(Boolean));
  for (const each of place.querySelectorAll("details")) each.open = open.has(each.id) && each.id !== "";
  if (focused) at(focused)?.focus();
}

/** Replace an element's children only if their `data` has changed, so that plots, clicks and selections survive. */
export function update(id, data, render) {
  const key = JSON.stringify([data]);
  if (at(id).dataset.key !== key) show(id, render());
  at(id).dataset.key = key;
}

/** Create a table. Each column is [title, row => content, "number"?], or false. On narrow screens, rows are blocks. */
export function table(caption, possibleColumns, rows) {
  const columns = possibleColumns.filter(Boolean);
  const heads = columns.map(([title, , kind]) => h("th", { scope: "col", class: kind }, title));
  const cells = (row) =>
    columns.map(([title, content, kind]) => h("td", { class: kind, "data-label": title }, whole(content(row))));
  const body = rows.map((row) => h("tr", {}, cells(row)));
  return h("table", { "aria-label": caption }, h("thead", {}, h("tr", {}, heads)), h("tbody", {}, body));
}

/** Wrap multi-part content in one element, because narrow screens lay a cell out next to its title. */
function whole(content) {
  const parts = [content].flat(9).filter(Boolean);
  return parts.length > 1 ? h("div", {}, parts) : parts;
}

/** Create a description list from [name, value] pairs, skipping empty values. */
export function facts(...pairs) {
  const known = pairs.filter(([, value]) => value !== null && value !== undefined && value !== "");
  const entries = known.map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value)));
  return h("dl", { class: "facts" }, entries);
}

export const paragraph = (...content) => h("p", {}, content);
export const buttonBar = (...buttons) => h("p", { class: "buttons" }, buttons);
export const inlineRow = (...content) => h("div", { class: "row" }, content);
export const tileList = (...tiles) => h("dl", { class: "numbers" }, tiles);

/** Create a checkbox for each of the `choices`, which are pairs of a number and a text. Some numbers are `checked`. */
export const checkboxes = (prefix, choices, checked) =>
  choices.map(([value, text]) => {
    const id = `${prefix}-${value}`;
    const box = h("input", { id, type: "checkbox", value, checked: checked.includes(value) });
    return h("div", { class: "field check" }, box, h("label", { for: id }, bdi(text)));
  });

/** Return the numbers that are checked among the `checkboxes` in an element. */
export const checkedNumbers = (place) => [...place.querySelectorAll(":checked")].map((each) => Number(each.value));

/** Wrap a name from another person, so that a right-to-left script in it cannot reorder the text around it. */
export const bdi = (text) => h("bdi", {}, text);

/** Create a section that opens on a click. With an `id`, it stays open when `show` draws it again. */
export const disclosure = (id, title, ...body) => h("details", { id }, h("summary", {}, title), body);

/** Create a paragraph in muted text, for an explanation or for an empty list. */
export const hint = (text) => h("p", { class: "quiet" }, text);
/** Create a boxed section with a heading. */
export const panel = (title, ...body) => h("section", { class: "panel" }, h("h2", {}, title), body);

/** Create a key figure for a `tileList`: its name, its value in large type, and a note below that. */
export const tile = (name, value, note) =>
  h("div", {}, h("dt", {}, name), h("dd", { class: "value" }, value), h("dd", { class: "quiet" }, note));
