// Buttons and forms that make the server do something, and the progress of the slow actions, which are called tasks.

import { cancelTask, startTask } from "./api.js";
import { at, disclosure, h, show, update } from "./dom.js";
import { capitalized, since } from "./format.js";

/**
 * Create a button that runs an asynchronous `act`, and shows that it is busy meanwhile. A failure opens a dialog.
 *
 * A `question` is asked first. `kind` is the button's class, and `label` its name for screen readers.
 */
export function button(id, text, act, { question = null, kind = null, label = null } = {}) {
  const click = async ({ currentTarget: pressed }) => {
    if (pressed.ariaBusy || (question && !confirm(question))) return;
    pressed.ariaBusy = "true"; // a disabled button would lose the keyboard's focus
    await act().catch((error) => alert(`${text}: ${error.message}`));
    pressed.ariaBusy = null;
  };
  return h("button", { id, type: "button", class: kind, "aria-label": label, click }, text);
}

// The first click may have put another button under the pointer, such as that of the next card. Only pages can be
// turned so quickly on purpose.
document.addEventListener(
  "click",
  (event) => {
    if (event.detail < 2 || !(event.target instanceof Element) || !event.target.closest("button:not(.pager *)")) return;
    event.preventDefault();
    event.stopPropagation();
  },
  { capture: true },
);

/** Create the list of a task's remarks. Its warnings are in view, and the others on request. */
export function notes(name, task) {
  const isWarning = (text) => /warning/i.test(text);
  const others = task.notes.filter((text) => !isWarning(text)).map((text) => h("li", {}, capitalized(text)));
  return [
    task.notes.filter(isWarning).map((text) => h("p", { class: "warning" }, capitalized(text))),
    others.length > 0 && disclosure(`${name}-notes`, "What Hydra did with the data", h("ul", {}, others)),
  ];
}

/** Create the line that says what a running task is doing, or why a task has failed. */
export function progress(name, task) {
  if (task?.state === "failed") return h("p", { class: "bad", role: "alert" }, capitalized(task.error));
  if (task?.state !== "running") return null;
  return h(
    "div",
    { class: "working" },
    h("p", { role: "status" }, capitalized(task.stage), " …"),
    h("span", { class: "quiet" }, since(task.started_at), " so far. You can close this page."),
    task.can_cancel && button(`${name}-cancel`, "Cancel", () => cancelTask(name), { kind: "plain" }),
  );
}

/** Return a form's action and its files. A control named `columns.label` fills the field `label` of `columns`. */
function readForm(form) {
  const action = {};
  const files = [];
  for (const [name, value] of new FormData(form)) {
    if (value instanceof File) {
      if (value.name) files.push([name, value]);
    } else if (value && name.startsWith("columns.")) {
      action.columns = { ...action.columns, [name.slice("columns.".length)]: value };
    } else if (value && name !== "kind") action[name] = value;
  }
  return { action, files };
}

/** Return the control of a form that stands for a flag of the command line, such as `--personal-data`. */
function controlFor(form, flag) {
  const name = flag.slice(2).replaceAll("-", "_");
  return form.querySelector(`:is([name="${name}"], [name="columns.${name}"]):enabled`);
}

/** Show an error beside the field that it begins with, or else the file or the button. Flags become fields' titles. */
function showError(form, error) {
  for (const each of form.querySelectorAll(".field-error")) each.remove();
  for (const each of form.querySelectorAll("[aria-invalid]")) each.ariaInvalid = null;
  if (!error) return;
  const text = error.replace(/(pass )?(--[a-z][a-z-]*)( with)?/g, (whole, isAdvice, flag, conjunction = "") => {
    const control = controlFor(form, flag);
    if (!control) return whole;
    control.closest("details")?.setAttribute("open", "");
    const title = `“${control.labels[0].textContent}”`;
    if (!isAdvice) return title + conjunction;
    return control.type === "checkbox" ? `select ${title}` : `set ${title} to`;
  });
  const [, flag] = /^(?:[Ii]nvalid )?(--[a-z-]+)/.exec(error) ?? [];
  const culprit =
    (flag && controlFor(form, flag)) ||
    form.querySelector("[type=file]:enabled") ||
    form.querySelector("input:enabled");
  const message = h("p", { class: "field-error", role: "alert" }, capitalized(text));
  if (!culprit) return at(`${form.id}-task`).before(message);
  culprit.ariaInvalid = "true";
  culprit.closest(".field").append(message);
  culprit.focus({ preventScroll: true });
  message.scrollIntoView({ block: "center" });
}

/**
 * Make a form start the server's action that has the form's ID as its name. `adjust` may change that action before it
 * is sent, and returns a text if the form is incomplete. The form keeps its input, also after an error.
 */
export function startOnSubmit(form, adjust) {
  form.querySelector(".columns-options")?.append(at("columns-template").content.cloneNode(true));
  for (const label of form.querySelectorAll(".columns-options label")) {
    label.htmlFor = `${form.id}-${label.htmlFor}`;
    label.parentElement.querySelector("input, select").id = label.htmlFor;
  }
  let isSending = false;
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    if (isSending) return;
    const { action, files } = readForm(form);
    const place = `${form.id}-task`;
    showError(form, "");
    const mistake = adjust(action, files);
    if (mistake) return showError(form, mistake);
    isSending = true;
    show(place, h("p", { class: "working", role: "status" }, "Copying the files …"));
    try {
      await startTask({ action: form.id, ...action }, files);
      delete at(place).dataset.key; // so that the same error is shown again
    } catch (error) {
      show(place);
      showError(form, error.message);
    }
    isSending = false;
  });
}

/** Show the progress of a form's task below the form, and an error beside its field. */
export function showFormTask(form, name, task) {
  form.querySelector("[type=submit]").disabled = task?.state === "running";
  update(`${form.id}-task`, task, () => {
    const hasFailed = task?.state === "failed";
    showError(form, hasFailed ? task.error : "");
    if (!hasFailed) return progress(name, task);
    const headings = task.columns.map((value) => h("option", { value }));
    show("column-names", headings);
    const goOn = () => startTask({ ...task.action, accepts_warnings: true });
    return task.result.has_warnings && [notes(name, task), button("go-on", "Start anyway", goOn, { kind: "plain" })];
  });
}

/** Show and enable only the fieldsets of a form whose `data-when` lists this `value`. */
export function showFieldsets(form, value) {
  for (const each of form.querySelectorAll("fieldset[data-when]")) {
    each.disabled = !each.dataset.when.split(" ").includes(value);
    each.hidden = each.disabled;
  }
}
