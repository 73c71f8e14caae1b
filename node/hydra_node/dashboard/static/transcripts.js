// On a collection's page: the recordings that people write down, their disagreements, and the way to the next model.

import { command, request, send, startTask } from "./api.js";
import { at, bdi, buttonBar, h, hint, panel, paragraph, show, table, tile, tileList, update } from "./dom.js";
import { UNPACKING_ADVICE } from "./drafts.js";
import { capitalized, count, size, when } from "./format.js";
import { button, notes, progress, showFormTask, startOnSubmit } from "./tasks.js";
import { forgetTyped, keepTyped, typed } from "./typed.js";

const RELOAD_MS = 3000;
const [adding, download, consent] = ["recordings", "transcripts", "consent"].map(at);

/** Return the panel's first state for a collection. It was last loaded when the collection had these `changes`. */
const opened = (number) => ({ number, start: 0, changes: "", loadedAt: -Infinity });
let shown = opened(0);
let latest;
let loading = new AbortController();
let [isAdding, isAwaitingJob, isAsked] = [false, false, false];

const path = () => `/collections/${shown.number}/parts`;
const checked = (counts) => (counts.written ?? 0) + (counts.accepted ?? 0);
const clock = (seconds) => new Date(1000 * seconds).toISOString().slice(11, 19).replace(/^00:/, "");

/** Fetch and draw the parts. Unless the organizer has `asked` for that, the cards stay while they are in use. */
async function load(asked) {
  isAsked ||= asked; // a later load may abort this one, and must then draw the cards in its place
  loading.abort();
  loading = new AbortController();
  const query = { state: at("texts-state").value, search: at("texts-search").value, start: String(shown.start) };
  try {
    latest = await request(`${path()}?${new URLSearchParams(query)}`, { signal: loading.signal });
    shown.start = latest.start;
    show("texts-error");
    draw(isAsked || !at("texts-list").querySelector("audio, textarea:focus, [data-edited]"));
    isAsked = false;
  } catch (error) {
    if (error.name !== "AbortError") show("texts-error", h("p", { class: "bad" }, capitalized(error.message)));
  }
}

function goTo(start) {
  shown.start = start;
  return load(true);
}

/** Send a change, and then show the new parts, with a `report` of what has happened. */
async function change(fields, report = () => null) {
  const { number } = shown;
  await send(path(), JSON.stringify(fields));
  const content = report();
  if (number !== shown.number) return;
  show("texts-decided", content);
  await load(true);
}

/** Create the line that says what the organizer has `chosen` for a part, with a button to bring back what was `before`. */
function decided(clip, chosen, before) {
  const undo = () => change({ action: "settle", clip, text: before }, () => paragraph("Your decision is undone."));
  const what = chosen ? ["Saved: ", bdi(chosen)] : "The part is left out.";
  return h("div", { class: "panel" }, h("div", {}, what), button("texts-undo", "Undo", undo, { kind: "plain" }));
}

function card({ clip, recording, start, sentence, draft, text, texts, decision }, index) {
  const key = `part/${shown.number}/${clip}`;
  const settle = (chosen) =>
    change({ action: "settle", clip, text: chosen }, () => {
      forgetTyped(key, chosen);
      return decided(clip, chosen, decision);
    });
  const small = (id, title, act, label = null) => button(`${id}-${index}`, title, act, { kind: "plain", label });
  const play = small("play", "Play", async () => {
    const { wav } = await request(`${path()}/sound?${new URLSearchParams({ clip })}`);
    const source = `data:audio/wav;base64,${wav}`;
    play.replaceWith(h("audio", { src: source, controls: true, autoplay: true, "aria-label": "The part" }));
  });
  const said = (who, words, choice = null) =>
    h("div", { class: "said" }, h("div", {}, h("span", { class: "quiet" }, bdi(who), ": "), bdi(words)), choice);
  const version = (each, place) => {
    const choice = small(`use-${place}`, "Use this", () => settle(each.text), `Use this: ${each.name}'s text`);
    return said(each.name || "Somebody", each.text || "(no words)", !text && choice);
  };
  const input = () => field.toggleAttribute("data-edited", true);
  const field = h("textarea", { id: `text-${index}`, dir: "auto", rows: 2, "aria-label": "Your own text", input });
  keepTyped(field, key, text || texts[0]?.text || draft);
  if (typed(key) !== null) input();
  const save = async () => {
    if (!field.value.trim()) throw new Error("Type the text first.");
    await settle(field.value);
  };
  return h(
    "li",
    { class: "panel", "data-state": "kept" },
    h("div", { class: "said" }, recording ? bdi(`${recording} at ${clock(start)}`) : "From a phone", play),
    sentence && said("Sentence", sentence),
    draft && said("Draft", draft),
    texts.map(version),
    field,
    buttonBar(
      small("settle", "Save my text", save),
      small("unusable", "Leave it out", () => settle("")),
    ),
  );
}

function tables({ recordings, more_recordings: more, authors }) {
  const remove = ({ name }, index) => {
    const question = `Erase ${name} from this collection, with all that people have written of it? This cannot be undone.`;
    const erase = () => change({ action: "remove", recording: name });
    return button(`remove-${index}`, "Remove", erase, { kind: "plain", question, label: `Remove: ${name}` });
  };
  const byRecording = [
    ["Recording", (each) => bdi(each.name)],
    ["Checked", (each) => count(checked(each.counts)), "number"],
    ["Waiting", (each) => count(each.counts.waiting ?? 0), "number"],
    ["Actions", (each) => remove(each, recordings.indexOf(each))],
  ];
  const byPerson = [
    ["Written by", (each) => bdi(each.name)],
    ["Texts", (each) => count(each.texts), "number"],
    ["In dispute", (each) => count(each.disputed), "number"],
  ];
  return [
    recordings.length > 0 && table("Recordings", byRecording, recordings),
    more > 0 && hint(`There are ${count(more)} more. Find one by its name above.`),
    authors.length > 0 && table("Texts by person", byPerson, authors),
  ];
}

function draw(withCards) {
  const { counts, drafted, parts, start, matches, page_size: pageSize } = latest;
  const hasParts = Object.values(counts).some(Boolean);
  at("texts-parts").hidden = !hasParts;
  download.hidden = !latest.has_archive;
  update("texts-counts", [counts, drafted], () =>
    hasParts
      ? tileList(
          tile("Checked", count(checked(counts)), `unchanged drafts: ${count(counts.accepted)}`),
          tile("Waiting", count(counts.waiting), `${count(drafted)} with a draft`),
          tile("Texts differ", count(counts.disputed), "left out until you decide"),
          ...(counts.withheld > 0 ? [tile("Personal data", count(counts.withheld), "left out until you decide")] : []),
        )
      : hint("Confirmed people can write down recordings on their phones. Only what they have checked is trained on."),
  );
  update("texts-tables", [latest.recordings, latest.more_recordings, latest.authors], () => tables(latest));
  if (!withCards) return;
  const end = start + parts.length;
  const turn = (name, first) => button(`parts-${name}`, name, () => goTo(first), { kind: "plain" });
  const pager = [
    start > 0 && turn("Previous", start - pageSize),
    h("span", { class: "quiet" }, `${count(start + 1)} to ${count(end)} of ${count(matches)}`),
    end < matches && turn("Next", end),
  ];
  update("texts-list", [parts, start, matches], () => [
    matches > 0 ? h("ul", { class: "items" }, parts.map(card)) : hint("There is no such part."),
    matches > pageSize && h("p", { class: "row pager" }, pager),
  ]);
}

at("texts-filter").addEventListener("input", () => goTo(0));
for (const form of [adding, download, consent]) {
  startOnSubmit(form, (action, files) => {
    action.number = Number(location.hash.split("/")[1]);
    if (form === consent) return files.length === 0 && "choose a recording first";
    return form === adding && files.length === 0 && !action.model && "choose recordings or a model first";
  });
}

/** Return the speech models that can draft, newest first, as pairs of a job's number and a title, which may be "". */
function speechModels(tasks, group) {
  const prepared = Object.values(tasks).filter((task) => task.inputs?.[0] === "RECORDING");
  const models = new Map([...prepared.map((task) => [task.action.number, ""]), ...(group?.speech_models ?? [])]);
  return [...models].sort(([a], [b]) => b - a);
}

/** Draw the transcripts of the collection that a `page` describes, if it is the user's own and has speech. */
export function showTranscripts(page, tasks, group) {
  const { number, text_changes: changes } = page;
  at("job-texts").hidden = !changes;
  if (!changes) return;
  if (number !== shown.number) {
    [shown, latest, isAdding, isAwaitingJob] = [opened(number), undefined, false, false];
    at("texts-search").value = "";
    at("texts-parts").hidden = true;
    adding.reset();
    show("texts-decided");
    for (const id of ["texts-counts", "texts-list"]) update(id, null, () => null);
  }
  if (String(changes) !== shown.changes && performance.now() > shown.loadedAt + RELOAD_MS) {
    Object.assign(shown, { changes: String(changes), loadedAt: performance.now() });
    load(false);
  }
  const models = speechModels(tasks, group);
  update("recordings-model", models, () => [
    models.map(([job, title]) => h("option", { value: job }, `Job ${job}${title && `: ${title}`}`)),
    h("option", { value: "" }, "None: people write from the start"),
  ]);
  const awaited = page.awaited_models.filter(([job]) => !models.some(([ready]) => ready === job));
  update("recordings-awaited", awaited, () =>
    awaited.map(([, wait]) => hint(`${capitalized(wait)}. If it is for speech, it then appears here.`)),
  );
  showAddition(tasks[`recordings-${number}`]);
  showDownload(tasks[`transcripts-${number}`]);
  const earlier = models[0]?.[0];
  showTraining(tasks[`again-${number}`], earlier, group?.quick_starts ?? [], page.forgotten_jobs.includes(earlier));
}

function showAddition(task) {
  if (task?.state === "done" && isAdding) adding.reset();
  isAdding = task?.state === "running";
  showFormTask(adding, `recordings-${shown.number}`, task);
  update("recordings-result", task, () => {
    if (task?.state !== "done") return null;
    const { added, drafted } = task.result;
    return [paragraph(`Parts added: ${count(added)}. Parts drafted: ${count(drafted)}.`), notes("recordings", task)];
  });
}

function showDownload(task) {
  showFormTask(download, `transcripts-${shown.number}`, task);
  update("transcripts-result", task, () => {
    if (task?.state !== "done") return null;
    const title = `Download the transcripts (${size(task.download.size)})`;
    return [
      buttonBar(h("a", { class: "button", href: task.download.url }, title)),
      hint(["They have what was checked by ", when(task.started_at, true), ". ", UNPACKING_ADVICE]),
    ];
  });
}

/** Offer to repeat the job `earlier` with the texts so far. When the new job has opened, go to its page. */
function showTraining(task, earlier, quickStarts, isForgotten) {
  if (isAwaitingJob && task?.result.job) location.hash = `#job/${task.result.job}`;
  isAwaitingJob = task?.state === "running";
  const isUseful = earlier && latest && checked(latest.counts) > 0 && !isAwaitingJob;
  const hasQuick = quickStarts.includes(earlier);
  const start = (quick) => () => startTask({ action: "again", number: shown.number, earlier, quick });
  update("texts-again", [isUseful, isForgotten, earlier, hasQuick, task], () => [
    isUseful &&
      isForgotten &&
      hint(`This computer has only the model of job ${earlier}. For a new one, press “Train on it”.`),
    isUseful &&
      !isForgotten && [
        buttonBar(
          button("again", "Train again", start(false)),
          hasQuick && button("again-quickly", "Adapt the model quickly", start(true), { kind: "plain" }),
        ),
        hint(
          `“Train again” repeats the whole training of job ${earlier} with the checked texts too. ` +
            (hasQuick ? "Adapting goes on from that job's model, and trains only its last layers. " : "") +
            "Hydra then tests both models on the same recordings.",
        ),
      ],
    progress(`again-${shown.number}`, task),
  ]);
}

/** Show the form for a spoken consent, if the `page` is that of the user's own collection, and people can give to it. */
export function showConsent(page, task) {
  consent.hidden = !page.takes_uploads;
  showFormTask(consent, `consent-${page.number}`, task);
  at("consent-state").textContent = page.has_spoken_consent ? "Phones offer to play your recording." : "";
}

/** Create the panel that shares a job's model with the group, or return null unless the host keeps that speech model. */
export function sharingPanel(number, { speech_models: models = [], shared_job: shared = 0 }) {
  if (!models.some(([job]) => job === number)) return null;
  const share = (job) => () => command("share_model", { number: job });
  return panel(
    "Let your people use it",
    paragraph(
      shared === number
        ? "Confirmed people can now dictate to this model on their phones, and copy the text."
        : "Confirmed people can then dictate on their phones, and copy the text.",
      shared && shared !== number ? ` It replaces the model of job ${shared}.` : "",
    ),
    hint("This computer runs the model, and keeps nothing of what they say."),
    buttonBar(
      shared === number
        ? button("share", "Stop sharing", share(0), { kind: "plain" })
        : button("share", "Share the model", share(number)),
    ),
  );
}
