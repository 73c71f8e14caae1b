// What a training job has produced: the Results page and, on a job's own page, the model's download, a box in which to
// try the model, and comparisons with other jobs.

import { startTask } from "./api.js";
import { chatBox } from "./chat.js";
import { at, bdi, buttonBar, h, hint, panel, paragraph, show, table, update } from "./dom.js";
import { capitalized, count, size } from "./format.js";
import { change, figure, interval, outcome } from "./outcome.js";
import { button, progress } from "./tasks.js";

/** What a model's script takes, by its placeholder: the title of the field, and the files that the field accepts. */
const FILE_INPUTS = {
  RECORDING: ["Or choose a recording", "audio/*"],
  PHOTO: ["Choose a photo", "image/*"],
  "ROWS.csv": ["Or choose a CSV file with many rows", ".csv"],
  "ARRAYS.npy": ["Choose a NumPy file", ".npy"],
};
const MAX_RECORDING_MS = 120_000;

const SCORE_COLUMNS = [
  [
    "Job",
    (job) => h("a", { id: `result-${job.number}`, href: `#job/${job.number}` }, `${job.number}. `, bdi(job.title)),
  ],
  ["Measure", (job) => job.score.metric],
  ["Baseline", ({ score }) => figure(score.metric, score.change.reference.value), "number"],
  ["Trained", ({ score }) => h("strong", {}, figure(score.metric, score.trained.value)), "number"],
  ["95% interval", ({ score }) => interval(score.metric, score.trained), "number"],
  ["Tested on", ({ score }) => count(score.trained.rows), "number"],
  ["Change", ({ score }) => change(score.metric, score.change), "number"],
];

/** Create the table of all jobs that have a result. `columns` are added to it. */
function scoreTable(jobs, ...columns) {
  return [
    table("Results", [...SCORE_COLUMNS, ...columns], jobs),
    hint("Each job is tested on its own held-out data. Only a comparison on the same data shows which is better."),
  ];
}

/** Draw the Results page, which lists the scores of all jobs that have one. */
export function results({ page }) {
  const { scored_jobs: scored, earlier_models: earlier } = page;
  const start = [
    "No model is finished yet. ",
    h("a", { href: "#train" }, "Train one"),
    ", and its result appears here.",
  ];
  const columns = [SCORE_COLUMNS[0], ["Result", (each) => capitalized(each.result[0] ?? "not measured")]];
  update("results-list", [scored, earlier], () => [
    scored.length > 0 && h("div", { class: "panel" }, scoreTable(scored)),
    earlier.length > 0 && panel("Earlier models", table("Earlier models", columns, earlier)),
    scored.length + earlier.length === 0 && h("div", { class: "panel" }, paragraph(start)),
  ]);
}

/**
 * Create the panel that lists a job beside the other `jobs` with the same metric, with buttons to compare their models
 * on the same data. Without such a job, there is only the result of the `task` that compares, if any.
 */
export function besideOthers(number, jobs, task) {
  const own = jobs.find((job) => job.number === number)?.score;
  const comparable = jobs.filter((job) => job.score.metric === own?.metric);
  const compared = task?.result.outcome && outcome(task.result.outcome, `Compared with job ${task.action.earlier}`);
  if (comparable.length < 2) return [progress(`compare-${number}`, task), compared];
  const compare = (job) => {
    const start = () => startTask({ action: "compare", number, earlier: job.number });
    return job.number === number
      ? "This job"
      : button(`compare-${job.number}`, `Compare with job ${job.number}`, start, { kind: "plain" });
  };
  return [
    panel(
      "Beside your other jobs",
      scoreTable(comparable, ["On the same data", compare]),
      progress(`compare-${number}`, task),
    ),
    compared,
  ];
}

/** Create the panel with a job's download. `page.model` names the final checkpoint once there is one. */
export function modelPanel({ number, model: finalModel }, task) {
  const name = `model-${number}`;
  const { download, result = {}, state } = task ?? {};
  const prepare = () => startTask({ action: "model", number });
  const title = download ? "Prepare it again" : "Prepare the model so far";
  const canPrepare = state !== "running" && !result.is_final;
  return panel(
    ["Model ", !finalModel && h("span", { class: "tag" }, "not final")],
    state === "waiting" && hint("When training ends, the model is tested and prepared here by itself."),
    download && hint("The download has the model, a description of it, and a script that runs it."),
    buttonBar(
      download && h("a", { class: "button", href: download.url }, `Download the model (${size(download.size)})`),
      canPrepare &&
        button("prepare", finalModel && !download ? "Prepare the model" : title, prepare, { kind: "plain" }),
    ),
    progress(name, task),
    task?.notes.filter((text) => /warning/i.test(text)).map((text) => h("p", { class: "warning" }, text)),
  );
}

/** Create a button that records from the microphone until it is pressed again, and then passes a file to `use`. */
function recordButton(use) {
  let recorder;
  const record = button("record", "Record", async () => {
    if (recorder?.state === "recording") return recorder.stop();
    const stream = await navigator.mediaDevices.getUserMedia({ audio: true });
    recorder = new MediaRecorder(stream);
    const timer = setTimeout(() => recorder.stop(), MAX_RECORDING_MS);
    recorder.addEventListener("dataavailable", ({ data }) => {
      clearTimeout(timer);
      for (const track of stream.getTracks()) track.stop();
      record.textContent = "Record";
      use(new File([data], "recording"));
    });
    recorder.start();
    record.textContent = "Stop, and write it down";
  });
  return record;
}

/** Create the control for one of a table's columns: a menu for a category, or a field for a number or a text. */
function cellControl({ kind, names = [] }, index) {
  if (kind === "number") return h("input", { id: `try-cell-${index}`, type: "number", step: "any" });
  const options = names.map((name) => h("option", { value: name }, name));
  return h(options.length > 0 ? "select" : "input", { id: `try-cell-${index}` }, options);
}

const csvLine = (cells) => cells.map((cell) => `"${cell.replaceAll('"', '""')}"`).join(";");

/** Create the box in which a model is tried. `inputs` are the placeholders of its script, such as ["TEXT"]. */
function tryBox(number, { inputs, input_columns: columns }) {
  const predict = (texts, files = []) =>
    startTask({ action: "predict", number, texts }, files).catch((error) =>
      show("try-answer", h("p", { class: "bad" }, error.message)),
    );
  const useFile = (file) => file && predict([], [["input", file]]);
  const field = (title, control) => h("div", { class: "field" }, h("label", { for: control.id }, title), control);
  const [pickerTitle, accept] = FILE_INPUTS[inputs[0]] ?? [];
  const picker = h("input", { id: "try-file", type: "file", accept, change: () => useFile(picker.files[0]) });
  const textArea = (_, index) => h("textarea", { id: `try-text-${index}`, dir: "auto", required: true });
  const controls = pickerTitle ? columns.map(cellControl) : inputs.map(textArea);
  const titles = pickerTitle ? columns.map((each) => each.name) : ["Type a text", "Type the second text"];
  const submit = (event) => {
    event.preventDefault();
    const values = controls.map((each) => each.value);
    if (pickerTitle) useFile(new File([`${csvLine(titles)}\n${csvLine(values)}\n`], "your row"));
    else predict(values);
  };
  const fields = controls.map((each, index) => field(titles[index], each));
  return panel(
    "Try the model",
    fields.length > 0 && h("form", { submit }, fields, h("button", {}, "Try it")),
    inputs[0] === "RECORDING" && paragraph(recordButton(useFile)),
    pickerTitle && field(pickerTitle, picker),
    h("div", { id: "try-answer", "aria-live": "polite" }),
  );
}

/** Create a model's answer, or the table of its answers for the rows of a file. */
function answer({ result, download }) {
  // A text node is never clipped.
  const text = document.createTextNode(result.answer || "(The model has written nothing.)");
  if (!result.answers) return h("output", { dir: "auto" }, text);
  const columns = [
    ["Row", ([index]) => count(index + 1), "number"],
    ["Answer", ([, each]) => bdi(each)],
  ];
  return [
    buttonBar(h("a", { class: "button", href: download.url }, `Download the answers for ${count(result.rows)} rows`)),
    result.rows > result.answers.length && hint(`These are the first ${count(result.answers.length)}.`),
    h(
      "div",
      { class: "scrolling", tabindex: 0, role: "region", "aria-label": "Answers", "aria-live": "off" },
      table("Answers", columns, [...result.answers.entries()]),
    ),
  ];
}

/** Show the box to try a job's model once that is prepared, and the latest answer. */
export function showTryBox(number, tasks) {
  const model = tasks[`model-${number}`];
  if (model?.is_chat) update("job-try", [number, model.direction], () => chatBox(number, model));
  else if (model?.inputs?.length > 0) update("job-try", model.inputs, () => tryBox(number, model));
  if (!at("try-answer")) return;
  const task = tasks[`predict-${number}`];
  update("try-answer", task, () => [progress(`predict-${number}`, task), task?.state === "done" && answer(task)]);
}
