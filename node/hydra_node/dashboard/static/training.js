// The parts of a training job's page that show how it is going: its key figures, its result and its curves.

import { bdi, disclosure, h, hint, panel, table, tile } from "./dom.js";
import { amount, capitalized, count, isHosted, percent, short, until, when } from "./format.js";
import { outcome } from "./outcome.js";
import { linePlot } from "./plot.js";

export const progressBar = (value, max, label) => h("progress", { value, max, "aria-label": label });

const ABOUT_BASELINE =
  "The baseline is a simple model, which Hydra fits in seconds without any training by your group.";
const METRICS = {
  loss: { name: "loss", format: short },
  accuracy: { name: "accuracy", format: percent },
  rmse: { name: "error", format: short },
};

/**
 * Format a job's validation score at its best checkpoint, with the metric's name, the step and the baseline's score.
 */
export function validationMetric({ metric, value, step, baseline }) {
  const { name, format } = METRICS[metric];
  return {
    name,
    value: format(value),
    step: step === 0 ? "before training" : `best at step ${count(step)}`,
    baseline: baseline && `baseline ${format(baseline.value)}`,
  };
}

function metricTile({ validation, holds_out_data: holdsOutData }) {
  if (!validation) {
    const reason = holdsOutData === false ? "no data is held out" : "not measured here so far";
    return tile("Validation", "–", reason);
  }
  const { name, value, step, baseline } = validationMetric(validation);
  const { format } = METRICS[validation.metric];
  const interval = validation.low !== null && `${format(Math.max(0, validation.low))} to ${format(validation.high)}`;
  const details = [interval, step, `${count(validation.samples)} samples`, baseline];
  return tile(`Validation ${name}`, value, details.filter(Boolean).join(" · "));
}

function timeTile({ progress, ended, is_canceled: isCanceled, ended_at: endedAt, work_end: deadline }) {
  const timeLeft = (value, ...note) => tile("Time left", value, note);
  const isComplete = progress.certified === progress.steps;
  if (ended) return timeLeft(isComplete ? "Done" : "Ended", !isHosted() && when(endedAt));
  if (isComplete) return timeLeft("Trained", isHosted() ? "the last checks follow" : "pay and refund follow");
  if (isCanceled && progress.certified === 0) return timeLeft("Stopped", "no step was finished, so there is no model");
  if (isCanceled) return timeLeft("Stopped", "the best model so far appears below once it is tested");
  if (progress.stalled_at) return timeLeft("Stalled", "since ", when(progress.stalled_at));
  if (progress.end_at) return timeLeft(until(progress.end_at), "until ", when(progress.end_at));
  return timeLeft("–", isHosted() ? "known after the first steps" : ["deadline ", when(deadline)]);
}

/**
 * Create a training job's key figures: its validation score, its progress, the time left and, if it is paid, its cost.
 */
export function tiles(page) {
  const { steps, certified } = page.progress;
  const budget = ["of ", amount(page.budget_wei), ", with fees such as ", amount(page.opening_fee_wei), " for opening"];
  const done = `${Math.floor((100 * certified) / steps)}%`;
  return [
    !page.assessment?.outcome && metricTile(page), // the result has the same score, with a more careful interval
    tile("Progress", [done, progressBar(certified, steps, "Progress")], `${count(certified)} of ${count(steps)} steps`),
    timeTile(page),
    !isHosted() && tile(page.ended ? "Spend" : "Estimated spend", amount(page.spent_wei), budget),
  ];
}

/** Create the section that says whether training has beaten the baseline, with any texts that both models wrote. */
export function assessment({ conclusion, has_failed: hasFailed, scores, caveats, examples, outcome: results }) {
  const text = (name) => (example) => bdi(example[name]);
  const columns = [
    examples[0]?.prompt && ["Prompt", text("prompt")],
    ["In the data", text("truth")],
    ["Untrained model", text("untrained")],
    ["Trained model", text("trained")],
  ];
  const verdict = h("p", { class: hasFailed ? "bad" : "" }, h("strong", {}, `${capitalized(conclusion)}.`));
  const figures = scores.map((line) => hint(line));
  if (!results) return panel("The baseline, for comparison", verdict, figures);
  const warnings = caveats.map((each) => h("p", { class: "warning" }, `${capitalized(each)}.`));
  const details = disclosure("all-scores", "All figures", figures);
  const explanation = results.reference === "the baseline" && hint(ABOUT_BASELINE);
  return [
    outcome(results, "Result", verdict, explanation, warnings, details),
    examples.length > 0 && panel("Examples", table("Examples", columns, examples)),
  ];
}

/** Create the charts of a job's loss and of its validation score over the steps. */
export function curves({ curves: all, validation, progress: { steps } }) {
  const losses = [
    { name: "training", color: 1, points: all.loss },
    { name: "validation", color: 2, points: all.validation_loss },
  ];
  const linesOf = (metric) => {
    const lines = [{ name: "validation", color: 2, points: all[`validation_${metric}`] }];
    if (validation?.metric !== metric || !validation.baseline) return lines;
    const { method, value } = validation.baseline;
    const points = [0, steps].map((step) => [step, value]);
    return [...lines, { name: `baseline (${method})`, color: 3, points, isLevel: true }];
  };
  const figures = [
    linePlot({ id: "loss-table", title: "Loss (lower is better)", steps, lines: losses, format: short }),
    linePlot({ id: "accuracy-table", title: "Accuracy", steps, lines: linesOf("accuracy"), format: percent, most: 1 }),
    linePlot({ id: "error-table", title: "Root mean squared error", steps, lines: linesOf("rmse"), format: short }),
  ].filter(Boolean);
  if (!figures.length) return panel("Loss", hint("The curve appears once the first steps are done and checked."));
  return h("div", { class: "columns" }, figures);
}
