// Responsive SVG line plots, each with a table view.

import { h, s, table } from "./dom.js";

const HEIGHT = 220;
const MARGIN = { left: 46, right: 10, top: 12, bottom: 24 };
const CURVES = 6;
const TABLE_ROWS = 8;
const narrow = matchMedia("(max-width: 40rem)");

/** Create a figure. `x` is ascending; each line has a name and one value (or null) per x. `half` halves the width. */
export function plot({ id, title, x, xName, lines, unit = "", half = false }) {
  const width = narrow.matches ? 300 : half ? 500 : 1040;
  const values = lines.flatMap((line) => line.values).filter((value) => value !== null);
  if (!values.length) return null;
  const ticks = niceTicks(Math.min(0, ...values), Math.max(...values));
  const [low, high] = [ticks[0], ticks.at(-1)];
  const scaleX = (value) => MARGIN.left + ((value - x[0]) / (x.at(-1) - x[0] || 1)) * (width - MARGIN.left - MARGIN.right);
  const scaleY = (value) => HEIGHT - MARGIN.bottom - ((value - low) / (high - low || 1)) * (HEIGHT - MARGIN.top - MARGIN.bottom);
  const grid = ticks.map((tick) => [
    s("line", { class: "grid", x1: MARGIN.left, x2: width - MARGIN.right, y1: scaleY(tick), y2: scaleY(tick) }),
    s("text", { x: MARGIN.left - 6, y: scaleY(tick) + 4, "text-anchor": "end" }, short(tick)),
  ]);
  const ends = [
    s("text", { x: MARGIN.left, y: HEIGHT - 6 }, `${xName} ${x[0]}`),
    s("text", { x: width - MARGIN.right, y: HEIGHT - 6, "text-anchor": "end" }, String(x.at(-1))),
  ];
  const curves = lines.map((line, index) => s("path", { class: curve(index), d: path(x, line.values, scaleX, scaleY) }));
  const label = `${title}. ${lines.map((line) => describe(line, unit)).join("; ")}`;
  return h(
    "figure",
    {},
    h("figcaption", {}, title),
    s("svg", { viewBox: `0 0 ${width} ${HEIGHT}`, role: "img", "aria-label": label }, grid, ends, curves),
    lines.length > 1 && key(lines),
    asTable(id, title, x, xName, lines, unit),
  );
}

const curve = (index) => `curve curve-${(index % CURVES) + 1}`;

function path(x, values, scaleX, scaleY) {
  let pen = "M";
  let drawn = "";
  values.forEach((value, index) => {
    if (value === null) pen = "M";
    else {
      drawn += `${pen}${scaleX(x[index]).toFixed(1)} ${scaleY(value).toFixed(1)}`;
      pen = "L";
    }
  });
  return drawn;
}

function key(lines) {
  const mark = (index) => s("svg", { viewBox: "0 0 28 14", "aria-hidden": "true" }, s("path", { class: curve(index), d: "M0 7H28" }));
  return h("ul", { class: "key" }, lines.map((line, index) => h("li", {}, mark(index), line.name)));
}

function describe(line, unit) {
  const known = line.values.filter((value) => value !== null);
  return `${line.name}: from ${short(known[0])} to ${short(known.at(-1))}${unit}`;
}

function asTable(id, title, x, xName, lines, unit) {
  const stride = Math.max(1, Math.ceil(x.length / TABLE_ROWS));
  const rows = x.map((_, index) => index).filter((index) => (x.length - 1 - index) % stride === 0);
  const columns = lines.map((line) => [line.name, (row) => (line.values[row] === null ? "" : short(line.values[row]) + unit), "number"]);
  return h("details", { id }, h("summary", {}, "View as table"), table(title, [[xName, (row) => String(x[row])], ...columns], rows));
}

const short = (value) => Number(value.toPrecision(3)).toLocaleString(undefined, { maximumSignificantDigits: 3 });

/** Return three to six round tick values that span [low, high]. */
function niceTicks(low, high) {
  const rough = (high - low || 1) / 4;
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = [1, 2, 5, 10].map((each) => each * power).find((each) => each >= rough);
  const ticks = [];
  for (let index = Math.floor(low / step); index * step < high + step; index += 1) ticks.push(index * step);
  return ticks;
}
