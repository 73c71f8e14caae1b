// The data section: it connects the form and the list of submissions to the page's controls and to the gateway.

import { at, field, reporting } from "./dom.js";
import { Form } from "./form.js";
import { photoItem, textItem } from "./items.js";
import { ask, showSubmissions, submit } from "./submissions.js";
import { pollDelay } from "./traffic.js";

export function mount() {
  const form = new Form();
  const on = (id, event, status, action) => {
    const listener = reporting(status, ({ target }) => action(form, target));
    at(id).addEventListener(event, listener);
  };
  on("campaign", "change", "add-status", () => form.choose());
  on("camera", "change", "add-status", addPhotos);
  on("photos", "change", "add-status", addPhotos);
  on("add-text", "click", "add-status", addTexts);
  on("data-form", "submit", "data-status", submit);
  on("forget-link", "click", "data-status", () => form.dropLink());
  addEventListener("hashchange", () => form.followLink()); // a link that opens in this tab does not reload it
  form.followLink();
  poll(form);
}

/** @param {Form} form */
async function addPhotos(form, picker) {
  const { message } = await form.add([...picker.files], photoItem);
  picker.value = "";
  return message;
}

/** @param {Form} form */
async function addTexts(form) {
  const lines = field("texts").value.split("\n");
  const texts = lines.map((line) => line.trim()).filter(Boolean);
  const { refused, message } = await form.add(texts, textItem);
  field("texts").value = refused.join("\n");
  return message;
}

/** @param {Form} form */
async function poll(form) {
  try {
    if (!document.hidden) await Promise.all([ask("campaigns").then((open) => form.offer(open)), showSubmissions(form)]);
  } catch (error) {
    at("data-note").textContent = error.message;
  }
  setTimeout(poll, pollDelay(), form);
}
