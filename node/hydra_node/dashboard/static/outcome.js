// Shows a model's scores on test data: overall, by class and group, beside another model, and as a confusion matrix.

import { bdi, h, hint, panel, tile, tileList } from "./dom.js";
import { capitalized, count, short } from "./format.js";

const HEADINGS = { class: "Class", group: "Group", subgroup: "Subgroup" };
/** @type {Intl.NumberFormatOptions} Ties are rounded as on the command line. */
const ONE_DECIMAL = { minimumFractionDigits: 1, maximumFractionDigits: 1, roundingMode: "halfEven" };
const PERCENTAGES = ["accuracy", "character error", "exact match", "exact match of final numbers"];
const MAX_LEVEL_HEADINGS = 3; // more classes get upright headings, which keep the columns narrow
const MAX_SHADE_PERCENT = 45; // a stronger color would make a cell's number hard to read

const heading = (metric) => (metric === "chrF" ? metric : capitalized(metric));
const points = (share) => (100 * share).toLocaleString(undefined, ONE_DECIMAL);
/** Format a score in this metric. Shares of answers and of characters are percentages. */
export const figure = (metric, value) => (PERCENTAGES.includes(metric) ? `${points(value)}%` : short(value));
/** Format a score's confidence interval, such as "81.0% to 87.5%". */
export const interval = (metric, { low, high }) =>
  low === null ? "no interval" : `${figure(metric, low)} to ${figure(metric, high)}`;

/** Create a section with a model's results under a `title`. Any `summary` follows the key figures. */
export function outcome(results, title, ...summary) {
  const section = panel(
    title,
    tileList(tiles(results)),
    summary,
    hint(["Measured on this machine, on ", bdi(results.test), ". ", legend(results)]),
    results.has_failed && h("p", { class: "bad" }, "Failed: the model gives the same answer for every row."),
    results.warnings.map((text) => h("p", { class: "bad" }, `Warning: ${text}.`)),
    slices(results),
    results.confusion && confusion(results.confusion),
  );
  section.classList.add("outcome");
  return results.answers ? h("div", {}, outcome(results.answers, "The model's answers"), section) : section;
}

function legend({ reference, sections }) {
  if (sections.length === 0) return "";
  const bars = "Bars are 95% intervals";
  return reference ? `${bars}, and rings mark ${reference} on the same rows.` : `${bars}.`;
}

function tiles({ metric, model, overall, worst, reference, verdicts, sections }) {
  const rows = (score) => `${count(score.rows)} ${score.rows === 1 ? "row" : "rows"}`;
  const scored = (name, score) =>
    tile(name, figure(metric, score.value), `${interval(metric, score)}, on ${rows(score)}`);
  const changes = `classes and groups: ${count(verdicts.better ?? 0)} better, ${count(verdicts.worse ?? 0)} worse`;
  return [
    reference && scored(`${heading(metric)} of ${reference}`, overall.change.reference),
    scored(`${heading(metric)} of ${model}`, overall.score),
    worst && scored(["Worst: ", bdi(worst.name)], worst.score),
    reference && tile(`Compared with ${reference}`, change(metric, overall.change), sections.length > 0 && changes),
  ];
}

/** Create the element that shows the difference between two models' scores, and the statistical verdict on it. */
export function change(metric, { difference, verdict }) {
  const size = PERCENTAGES.includes(metric) ? `${points(Math.abs(difference))} points` : short(Math.abs(difference));
  const sign = difference < 0 ? "−" : "+";
  const judged = h("small", {}, `(${verdict})`);
  return h("span", { class: "change", "data-verdict": verdict }, `${sign}${size} `, judged);
}

function slices(results) {
  const { metric, reference, sections } = results;
  const isSpeech = metric === "character error";
  const ends = sections
    .flatMap((section) => section.slices)
    .map(({ score, change }) => Math.max(score.high ?? score.value, change?.reference.value ?? 0));
  const axisEnd = metric === "accuracy" || metric.startsWith("exact match") ? 1 : Math.max(Number.MIN_VALUE, ...ends);
  const titles = ["Rows", metric, "95% interval", ...(reference ? [reference, "Change"] : [])];
  return sections.map(({ kind, slices: rows, omitted }) => {
    const heads = [isSpeech && kind === "group" ? "Speaker or group" : HEADINGS[kind], ...titles].map((title) =>
      h("th", { scope: "col" }, title),
    );
    const body = rows.map((slice) => sliceRow(results, slice, axisEnd));
    return [
      h(
        "table",
        { class: "slices", "aria-label": `Results by ${kind}` },
        h("thead", {}, h("tr", {}, heads)),
        h("tbody", {}, body),
      ),
      omitted > 0 && hint(`and ${count(omitted)} more, which job evaluate --json lists`),
    ];
  });
}

function sliceRow({ metric, reference, worst, min_rows: minRows }, slice, axisEnd) {
  const tag = (text, kind) => [" ", h("span", { class: `tag ${kind}` }, text)];
  const tags = [slice.name === worst?.name && tag("worst", "worst"), slice.rows < minRows && tag("few rows", "few")];
  return h(
    "tr",
    {},
    h("th", { scope: "row" }, bdi(slice.name), tags),
    h("td", { class: "rows", "data-unit": slice.rows === 1 ? " row" : " rows" }, count(slice.rows)),
    h("td", { class: "score" }, figure(metric, slice.score.value)),
    h("td", { class: "interval" }, h("div", {}, bar(slice, axisEnd), h("span", {}, interval(metric, slice.score)))),
    slice.change && [
      h("td", { class: "before", "data-label": `${reference}: ` }, figure(metric, slice.change.reference.value)),
      h("td", { class: "difference" }, change(metric, slice.change)),
    ],
  );
}

function bar({ score, change }, axisEnd) {
  const mark = (kind, from, to) => {
    // The page's security policy allows no style attribute.
    const element = h("i", { class: kind });
    element.style.left = `${(100 * from) / axisEnd}%`;
    if (to !== undefined) element.style.width = `${(100 * (to - from)) / axisEnd}%`;
    return element;
  };
  return h(
    "div",
    { class: "bar", "aria-hidden": "true" },
    score.low !== null && mark("range", score.low, score.high),
    change && mark("ring", change.reference.value),
    mark("dot", score.value),
  );
}

function confusion({ classes, counts }) {
  const head = (scope, name) => h("th", { scope, title: name }, bdi(name));
  const rows = counts.map((row, actual) => {
    const total = row.reduce((sum, each) => sum + each, 0);
    const cells = row.map((rows, predicted) => {
      const cell = h("td", { class: actual === predicted ? "right" : "wrong" }, rows ? count(rows) : "·");
      cell.style.setProperty("--shade", `${MAX_SHADE_PERCENT * Math.sqrt(rows / Math.max(1, total))}%`);
      return cell;
    });
    return h("tr", {}, head("row", classes[actual]), cells);
  });
  const heads = h(
    "tr",
    {},
    h("td"),
    classes.map((name) => head("col", name)),
  );
  const matrix = h("table", { "aria-label": "Confusion matrix" }, h("tbody", {}, heads, rows));
  return h(
    "div",
    {},
    h("h3", {}, "Confusion matrix"),
    hint("Each row is a true class, and each column a prediction."),
    h("div", { class: "confusion", "data-upright": classes.length > MAX_LEVEL_HEADINGS, tabindex: 0 }, matrix),
  );
}
