// Line plots drawn by uPlot, each with a table view.

import { h, table } from "./dom.js";
import uPlot from "./vendor/uplot.js";

const HEIGHT = 210;
const TABLE_ROWS = 8;

export const short = (value) => value.toLocaleString(undefined, { maximumSignificantDigits: 3, notation: value >= 1e5 ? "compact" : "standard" });

/** A plot that follows its container's width and is released when it leaves the page. */
class LinePlot extends HTMLElement {
  connectedCallback() {
    this.observer = new ResizeObserver(() => this.draw());
    this.observer.observe(this);
  }

  disconnectedCallback() {
    this.observer.disconnect();
    this.chart?.destroy();
  }

  draw() {
    const size = { width: this.clientWidth, height: HEIGHT };
    if (!size.width) return;
    if (this.chart) return this.chart.setSize(size);
    const color = (name) => () => getComputedStyle(this).getPropertyValue(name);
    const axis = { stroke: color("--quiet"), grid: { stroke: color("--line"), width: 1 }, ticks: { show: false } };
    const label = (value) => (value == null ? "–" : short(value) + this.unit);
    const series = this.lines.map((line) => ({
      label: line.name,
      stroke: color(`--line-${line.color + 1}`),
      dash: line.dashed ? [5, 4] : [],
      width: 2,
      spanGaps: true,
      points: { show: line.points.length < 20 },
      value: (_, value, __, at) => label(at === null ? line.points.at(-1)[1] : value),
    }));
    const axes = [{ ...axis, size: 30 }, { ...axis, size: 52, values: (_, ticks) => ticks.map(label) }];
    const scales = { x: { time: false, range: (_, __, last) => [0, Math.max(last, this.steps)] } };
    this.chart = new uPlot({ ...size, axes, scales, cursor: { drag: { x: false } }, series: [{ label: "step" }, ...series] }, this.data, this);
  }
}
customElements.define("line-plot", LinePlot);

/** Create a figure. Each line has a `name`, a `color` index and [step, value] `points`; the x axis extends to at least `steps`. */
export function plot({ id, title, lines, unit = "", steps = 0 }) {
  lines = lines.map((line) => ({ ...line, points: line.points.filter(([, value]) => value !== null) })).filter((line) => line.points.length);
  if (!lines.length) return null;
  const data = uPlot.join(lines.map(({ points }) => [points.map(([step]) => step), points.map(([, value]) => value)]));
  const summary = lines.map(({ name, points }) => `${name}: from ${short(points[0][1])} to ${short(points.at(-1)[1])}${unit}`);
  const chart = Object.assign(h("line-plot", { role: "img", "aria-label": `${title}. ${summary.join("; ")}` }), { lines, data, unit, steps });
  const stride = Math.ceil(data[0].length / TABLE_ROWS);
  const rows = [...data[0].keys()].filter((row) => (data[0].length - 1 - row) % stride === 0);
  const columns = lines.map((line, index) => [line.name, (row) => data[index + 1][row] != null && short(data[index + 1][row]) + unit, "number"]);
  const values = table(title, [["step", (row) => String(data[0][row])], ...columns], rows);
  return h("figure", {}, h("figcaption", {}, title), chart, h("details", { id }, h("summary", {}, "View as table"), values));
}
