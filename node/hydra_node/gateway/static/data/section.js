// The data section: it connects the form and the list of submissions to the page's controls and to the gateway.

import { at, reporting } from "../dom.js";
import { getJson } from "../request.js";
import { pollDelay } from "../traffic.js";
import { Form } from "./form.js";
import { Listening } from "./listening.js";
import { showSubmissions } from "./submissions.js";
import { submit } from "./submit.js";

export function mount() {
  const form = new Form();
  const on = (id, event, status, action) => at(id).addEventListener(event, reporting(status, action));
  on("campaign", "change", "add-status", () => form.choose());
  on("save-groups", "click", "add-status", () => form.editor.saveGroups());
  on("change-groups", "click", "add-status", () => form.editor.showGroups(true));
  on("add", "click", "add-status", () => form.editor.add());
  on("skip", "click", "add-status", () => form.editor.skip());
  on("forget-link", "click", "data-status", () => form.dropLink());
  on("submit", "click", "data-status", () => submit(form));
  addEventListener("hashchange", () => form.followLink()); // a link that opens in this tab does not reload it
  form.followLink();
  poll(form);
  new Listening(form).mount();
}

/** @param {Form} form */
async function poll(form) {
  if (!document.hidden) {
    await getJson("/data/campaigns")
      .then((open) => form.offer(open))
      .catch(showFailure);
    await showSubmissions(form).catch(showFailure);
  }
  setTimeout(poll, pollDelay(), form);
}

function showFailure(error) {
  at("data-note").textContent = error.message;
}
