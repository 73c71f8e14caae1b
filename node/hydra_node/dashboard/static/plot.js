// Plots over a job's steps, drawn by uPlot.

import { disclosure, h, table } from "./dom.js";
import { count } from "./format.js";
import bundled from "./vendor/uplot.js";

// The minified bundle has lost the types that its package declares.
const uPlot = /** @type {typeof import("uplot")} */ (/** @type {unknown} */ (bundled));

const TABLE_ROWS = 8;

/** A plot that follows its container's width and is released when it leaves the page. */
class StepPlot extends HTMLElement {
  data;
  options;

  connectedCallback() {
    this.observer = new ResizeObserver(() => this.draw());
    this.observer.observe(this);
  }

  disconnectedCallback() {
    this.observer.disconnect();
    this.chart?.destroy();
  }

  draw() {
    const size = { width: this.clientWidth, height: this.options.height };
    if (!size.width) return;
    if (this.chart) this.chart.setSize(size);
    else
      this.chart = new uPlot({ cursor: { drag: { x: false }, y: false }, ...this.options, ...size }, this.data, this);
  }
}
customElements.define("step-plot", StepPlot);

const color = (name) => () => getComputedStyle(document.body).getPropertyValue(name);
const transposed = (points) => [points.map(([step]) => step), points.map(([, value]) => value)];
const trend = (name, points, format) => `${name} from ${format(points[0][1])} to ${format(points.at(-1)[1])}`;

function axes(format) {
  const axis = { stroke: color("--quiet"), grid: { stroke: color("--line"), width: 1 }, ticks: { show: false } };
  const wholeSteps = (_, ticks) => ticks.map((step) => (Number.isInteger(step) ? count(step) : ""));
  return [
    { ...axis, size: 24, grid: { show: false }, values: wholeSteps },
    { ...axis, size: 48, values: (_, ticks) => ticks.map(format) },
  ];
}

/**
 * Create a chart of values over a job's steps, with the same values as a table. Return null if there are no points.
 *
 * Each line has a `name`, a `color` number and [step, value] `points`. One with `isLevel` is a constant to compare
 * with, and is dashed. `most` is an upper limit for the vertical axis.
 */
export function linePlot({ id, title, lines: all, steps, format, most = Number.POSITIVE_INFINITY }) {
  const lines = all.filter((line) => line.points.length);
  if (!lines.length) return null;
  const data = uPlot.join(lines.map((line) => transposed(line.points)));
  const series = lines.map(({ name, color: number, points, isLevel }) => ({
    label: name,
    stroke: color(`--line-${number}`),
    width: 2,
    spanGaps: true,
    dash: isLevel ? [6, 4] : undefined,
    points: { show: !isLevel && points.length < 20 },
    value: (_, __, ___, column) => {
      const step = data[0].at(column ?? -1);
      const latest = points.findLast((point) => point[0] <= step);
      return latest ? format(latest[1]) : "–";
    },
  }));
  const lastStep = Math.max(...lines.filter((line) => !line.isLevel).map((line) => line.points.at(-1)[0]));
  const label = `${title}: ${lines.map((line) => trend(line.name, line.points, format)).join("; ")}`;
  const chart = h("step-plot", { role: "img", "aria-label": label });
  chart.data = data;
  chart.options = {
    height: 180,
    axes: axes(format),
    scales: {
      x: { time: false, range: [0, steps] },
      y: { range: (_, low, high) => uPlot.rangeNum(low, high, 0.1, true).map((end) => Math.min(end, most)) },
    },
    series: [{ label: "step", value: (_, step) => count(step ?? lastStep) }, ...series],
  };
  const stride = Math.ceil(data[0].length / TABLE_ROWS);
  const rows = [...data[0].keys()].filter((row) => (data[0].length - 1 - row) % stride === 0);
  const columns = lines.map((line, index) => [
    line.name,
    (row) => data[index + 1][row] != null && format(data[index + 1][row]),
    "number",
  ]);
  const values = table(title, [["step", (row) => count(data[0][row])], ...columns], rows);
  return h("figure", { class: "panel" }, h("figcaption", {}, title), chart, disclosure(id, "Table", values));
}
