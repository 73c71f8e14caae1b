// The sentences of a collection, on its page: search them, correct, retire and restore one, and add more.

import { request, send } from "./api.js";
import { at, buttonBar, h, hint, inlineRow, paragraph, show, table, update } from "./dom.js";
import { capitalized, count } from "./format.js";
import { button, showFormTask, startOnSubmit } from "./tasks.js";
import { forgetTyped, keepTyped, noteTyped, typed } from "./typed.js";

const SEARCH_DELAY_MS = 250;
const COUNT_INTERVAL_MS = 10_000;
const form = at("sentences");
const newSentences = form.elements.typed;

/**
 * Return the panel's first state for a collection. `start` is that of its page, and `edited` a sentence's index. The list
 * was loaded when the collection had so many `changes` and `items`. `request` identifies the addition to report.
 */
const opened = (number) => ({ number, start: 0, edited: -1, changes: 0, items: 0, loadedAt: 0, request: "" });
let shown = opened(0);
let latest;
let loading = new AbortController();
let isAdding = false;

const path = () => `/collections/${shown.number}/sentences`;
const additionKey = () => `sentences/${shown.number}`;

async function load() {
  loading.abort();
  loading = new AbortController();
  const query = {
    search: at("sentence-search").value,
    retired: at("sentence-retired").checked,
    start: String(shown.start),
  };
  try {
    latest = await request(`${path()}?${new URLSearchParams(query)}`, { signal: loading.signal });
    shown.start = latest.start;
    show("sentence-error");
    draw();
  } catch (error) {
    if (error.name !== "AbortError") show("sentence-error", h("p", { class: "bad" }, capitalized(error.message)));
  }
}

function goTo(start) {
  Object.assign(shown, { start, edited: -1 });
  return load();
}

async function change(fields, report) {
  await send(path(), JSON.stringify(fields));
  show("sentence-report", report);
  await goTo(shown.start);
}

function edit(index) {
  shown.edited = index;
  draw();
  at(index < 0 ? "sentence-search" : "sentence-text").focus();
}

function editor({ index, text, recordings }) {
  const field = h("textarea", { id: "sentence-text", dir: "auto", rows: 2, "aria-label": "Corrected sentence" });
  const key = `sentence/${shown.number}/${index}/${text}`;
  keepTyped(field, key, text);
  const box = h("input", { id: "sentence-applies", type: "checkbox" });
  const those = recordings === 1 ? "the recording that was" : `the ${count(recordings)} recordings that were`;
  const save = async () => {
    const fields = { action: "correct", index, text: field.value, apply_to_recordings: box.checked };
    const earlier = box.checked ? "have the new words" : "are still counted there";
    await change(fields, `Corrected. The old wording is retired, and earlier recordings ${earlier}.`);
    forgetTyped(key, fields.text);
  };
  const cancel = async () => {
    forgetTyped(key);
    edit(-1);
  };
  return [
    field,
    recordings > 0 && [
      h("div", { class: "field check" }, box, h("label", { for: box.id }, `Also correct ${those} already made`)),
      hint("Do so if people said the right words in spite of the mistake."),
    ],
    buttonBar(button("sentence-save", "Save", save), button("sentence-keep", "Cancel", cancel, { kind: "plain" })),
  ];
}

function buttons({ index, text, is_retired: isRetired }) {
  const small = (name, act) => button(`${name}-${index}`, name, act, { kind: "plain", label: `${name}: ${text}` });
  if (isRetired) return small("Restore", () => change({ action: "restore", index }, "People get this sentence again."));
  const retired = "Retired. Nobody gets this sentence any more, and its recordings stay.";
  return inlineRow(
    small("Correct", async () => edit(index)),
    small("Retire", () => change({ action: "retire", index }, retired)),
  );
}

function draw() {
  const { sentences, start, matches, offered, retired, page_size: pageSize } = latest;
  show("sentence-counts", `${count(offered)} in use, ${count(retired)} retired`);
  const isEdited = (each) => each.index === shown.edited;
  const columns = [
    ["Sentence", (each) => (isEdited(each) ? editor(each) : h("div", { dir: "auto" }, each.text))],
    ["Recordings", (each) => count(each.recordings), "number"],
    ["Actions", (each) => !isEdited(each) && buttons(each)],
  ];
  const end = start + sentences.length;
  const turn = (name, first) => button(`sentences-${name}`, name, () => goTo(first), { kind: "plain" });
  const pager = [
    start > 0 && turn("Previous", start - pageSize),
    h("span", { class: "quiet" }, `${count(start + 1)} to ${count(end)} of ${count(matches)}`),
    end < matches && turn("Next", end),
  ];
  update("sentence-list", [latest, shown.edited], () => [
    matches > 0 ? table("Sentences", columns, sentences) : hint("No sentence matches."),
    matches > pageSize && h("p", { class: "row pager" }, pager),
  ]);
}

newSentences.addEventListener("input", () => noteTyped(additionKey(), newSentences.value));

let searching;
at("sentence-filter").addEventListener("input", () => {
  clearTimeout(searching);
  show("sentence-report");
  searching = setTimeout(() => goTo(0), SEARCH_DELAY_MS);
});

startOnSubmit(form, (action, files) => {
  action.number = shown.number;
  return !action.typed && files.length === 0 && "type a sentence or choose a file first";
});

/** Draw the sentences of the collection that a `page` describes, if it has any that the user may change. */
export function showSentences(page, task) {
  at("job-sentences").hidden = !page.sentence_changes;
  if (!page.sentence_changes) return;
  if (page.number !== shown.number) {
    shown = opened(page.number);
    isAdding = false;
    at("sentence-search").value = "";
    at("sentence-retired").checked = false;
    form.reset();
    newSentences.value = typed(additionKey()) ?? "";
    for (const id of ["sentence-counts", "sentence-report"]) show(id);
    update("sentence-list", null, () => hint("Loading …"));
  }
  // New counts wait while a correction is being typed, which drawing would erase. Counting a long list is slow, too.
  const isCountDue = page.items !== shown.items && performance.now() > shown.loadedAt + COUNT_INTERVAL_MS;
  if ((page.sentence_changes !== shown.changes || isCountDue) && shown.edited < 0) {
    Object.assign(shown, { changes: page.sentence_changes, items: page.items, loadedAt: performance.now() });
    load();
  }
  showAddition(page.number, task);
}

/** Show how the `task` that adds sentences is going, unless it has ended before this page was opened. */
function showAddition(number, task) {
  if (task?.state === "done" && isAdding) {
    forgetTyped(additionKey(), task.action.typed);
    form.reset();
    newSentences.value = typed(additionKey()) ?? ""; // which was typed while the others were being added
  }
  isAdding = task?.state === "running";
  if (isAdding) shown.request = task.action.request_id;
  const watched = task?.action.request_id === shown.request ? task : undefined;
  showFormTask(form, `sentences-${number}`, watched);
  update("sentences-added", watched, () => {
    if (watched?.state !== "done") return null;
    const { added } = watched.result;
    const omissions = watched.notes.filter((text) => /^left out|: left out|warning/i.test(text));
    return [
      paragraph(`${count(added)} new ${added === 1 ? "sentence was" : "sentences were"} added.`),
      omissions.map((text) => h("p", { class: "warning" }, capitalized(text))),
    ];
  });
}
