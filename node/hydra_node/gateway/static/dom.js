// DOM helpers. Strings always become text nodes and are never parsed as HTML.

import { dialogPolyfill } from "./vendor/fixes.js";
import { t } from "./words.js";

const MAX_TEXT = 500;
const clip = (child) => (typeof child === "string" && child.length > MAX_TEXT ? `${child.slice(0, MAX_TEXT)}…` : child);

/** Return the element with this ID. */
export const at = (id) => document.getElementById(id);

/** Return the form control with this ID, typed as an input. The page also uses it for menus, text areas and buttons. */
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

/** Return an event listener that runs `action`, and shows its returned text or its error in the element `status`. */
export const reporting = (status, action) => async (event) => {
  event.preventDefault();
  try {
    const message = await action(event);
    at(status).textContent = message ?? "";
  } catch (error) {
    at(status).textContent = error.shortMessage ?? error.message;
  }
};

/** Set an element's text, unless it is the same: screen readers announce every change of a status. */
export function showText(id, text) {
  if (at(id).textContent !== clip(text)) at(id).textContent = clip(text);
}

/** Set the progress bar with this ID to `value` of `goal`, or hide it if there is no goal. */
export function showProgress(id, value, goal) {
  at(id).hidden = !goal;
  at(id).setAttribute("max", String(goal));
  at(id).setAttribute("value", String(value));
}

/** Fill a description list with the names and values of `facts`, leaving out those without a value. */
export function showFacts(id, facts) {
  const known = Object.entries(facts).filter(([, value]) => value);
  at(id).replaceChildren(...known.flatMap(([name, value]) => [h("dt", {}, name), h("dd", {}, h("bdi", {}, value))]));
}

/** Return a button that passes the files that the visitor picks to `onFiles`, and reports in the element `status`. */
export function filePicker(text, attributes, onFiles, status = "add-status") {
  const change = reporting(status, async ({ target }) => {
    try {
      return target.files.length > 0 ? await onFiles([...target.files]) : "";
    } finally {
      target.value = ""; // or picking the same file again would be no change
    }
  });
  return h("label", { class: "button" }, text, h("input", { type: "file", ...attributes, change }));
}

/** Show a <dialog> in front of the page, also before iOS 15.4, which does not know the element. */
export function showDialog(dialog) {
  if (!dialog.showModal) {
    dialog.classList.add("imitated");
    dialogPolyfill.registerDialog(dialog);
  }
  dialog.showModal();
}

/**
 * Show a dialog with a button for each of the `choices`. Return the key of the chosen one, or "" for going back.
 *
 * @returns {Promise<string>}
 */
export function askVisitor(title, content, choices) {
  const buttons = Object.entries({ "": t("Go back"), ...choices }).map(([key, text]) =>
    h("button", { type: "button", class: key && "secondary", click: () => dialog.close(key) }, text),
  );
  const dialog = h("dialog", { "aria-label": title }, h("h2", {}, title), content, buttons);
  document.body.append(dialog);
  showDialog(dialog);
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => {
      dialog.remove();
      resolve(dialog.returnValue);
    });
  });
}

/** Let the browser download a text or a Blob as a file with this name. */
export function saveFile(name, content) {
  const file = new Blob([content], { type: "application/octet-stream" });
  h("a", { href: URL.createObjectURL(file), download: name }).click();
}
