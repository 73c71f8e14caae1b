// DOM helpers. Strings always become text nodes and are never parsed as HTML.

const MAX_TEXT = 500;
const clip = (child) => (typeof child === "string" && child.length > MAX_TEXT ? `${child.slice(0, MAX_TEXT)}…` : child);

export const at = (id) => document.getElementById(id);

/** Return a form control. Menus, text areas and buttons have the properties of an input that the page uses. */
export const field = (id) => /** @type {HTMLInputElement} */ (at(id));

/** Create an element. Function-valued attributes become event listeners. */
export function h(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") element.addEventListener(name, value);
    else if (value !== false) element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.flat().filter(Boolean).map(clip));
  return element;
}

/** Return an event listener that runs `action` and shows its result or error in the element `status`. */
export const reporting = (status, action) => async (event) => {
  event.preventDefault();
  try {
    at(status).textContent = (await action(event)) ?? "";
  } catch (error) {
    at(status).textContent = error.shortMessage ?? error.message;
  }
};

/** Set an element's text, unless it is the same: screen readers announce every change of a status. */
export function showText(id, text) {
  if (at(id).textContent !== clip(text)) at(id).textContent = clip(text);
}

/** Fill a description list with the names and values of `facts`, leaving out those without a value. */
export function showFacts(id, facts) {
  const known = Object.entries(facts).filter(([, value]) => value);
  at(id).replaceChildren(...known.flatMap(([name, value]) => [h("dt", {}, name), h("dd", {}, value)]));
}

/** Let the visitor download a JSON text. */
export function saveFile(name, json) {
  h("a", { href: `data:application/json,${encodeURIComponent(json)}`, download: name }).click();
}
