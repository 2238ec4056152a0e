// A line chart over time. The pointer or the arrow keys choose a moment, and the legend shows its values.
//
// A chart has a `title`, a `format` for its values, `firstMs`, `stepMs`, and `lines` with a `label` (a text or a link) and `values`, of
// which null is unknown. With `isLatency`, its scale is logarithmic, and a click or Enter opens the chosen moment.
// `blank` is the text for a chart without values.

import { address, h, update } from "./dom.js";
import { clock, percent, rate } from "./units.js";

const HEIGHT = 100;
const WIDTH = 1000;
/** The axis of a shorter span also shows seconds. */
const SHORT_SPAN_MS = 240000;
const KEY_STEPS = { ArrowLeft: -1, ArrowRight: 1, ArrowDown: -1, ArrowUp: 1, PageDown: -6, PageUp: 6, Home: -Infinity, End: Infinity };

/** The latest data of the charts, by title. */
const charts = new Map();
/** The title of one chart, and the time that is chosen in it. */
let cursor = {};

/** Returns the values of the grid lines from the top, and a function from a value to its height between 0 and 1. */
function scale({ lines, format, isLatency }) {
  const known = lines.flatMap((line) => line.values).filter((value) => value != null);
  if (isLatency) {
    const low = Math.floor(Math.log10(Math.max(1, Math.min(...known))));
    const high = Math.max(low + 1, Math.ceil(Math.log10(Math.max(...known))));
    const ticks = Array.from({ length: high - low + 1 }, (_, index) => 10 ** (high - index));
    return { ticks, height: (value) => (Math.log10(Math.max(1, value)) - low) / (high - low) };
  }
  const highest = Math.max(format === percent ? 100 : 2, ...known);
  const unit = format === rate ? 1024 ** Math.floor(Math.log2(highest) / 10) : 1;
  const power = unit * 10 ** Math.floor(Math.log10(highest / unit));
  const top = [1, 2, 4, 6, 8, 10].map((factor) => factor * power).find((top) => top >= highest);
  return { ticks: [top, top / 2, 0], height: (value) => value / top };
}

/** Leaves a gap for each unknown value. A lone value becomes a dot. */
function outline(values, x, y) {
  const segment = (value, index) => `${values[index - 1] == null ? "M" : "L"}${x(index).toFixed(1)} ${y(value).toFixed(1)}h0`;
  return values.map((value, index) => (value == null ? "" : segment(value, index))).join("");
}

const lastIndex = (spec) => spec.lines[0].values.length - 1;
const newestKnown = (spec) => Math.max(...spec.lines.map((line) => line.values.findLastIndex((value) => value != null)));

function chosenIndex(spec) {
  const index = cursor.title === spec.title ? (cursor.timeMs - spec.firstMs) / spec.stepMs : -1;
  return index >= 0 && index <= lastIndex(spec) ? index : null;
}

function parts(spec) {
  const { title, lines, format, firstMs, stepMs, isLatency } = spec;
  if (newestKnown(spec) < 0) return [h("h2", title), h("p.muted.blank", spec.blank ?? "No data for this period. The first point takes 20 s.")];
  const { ticks, height } = scale(spec);
  const [last, chosen] = [lastIndex(spec), chosenIndex(spec)];
  const [x, y] = [(index) => (WIDTH * index) / last, (value) => HEIGHT * (1 - height(value))];
  const index = chosen ?? newestKnown(spec);
  const timeAt = (index) => clock(firstMs + index * stepMs);
  const reading = `${timeAt(index)}: ${lines.map((line) => format(line.values[index])).join(", ")}`;
  const slider = { role: "slider", tabindex: 0, "aria-label": title, "aria-valuemin": 0, "aria-valuemax": last, "aria-valuenow": index, "aria-valuetext": reading };
  return [
    h("div.line", h("h2", title), h("span.muted.push", isLatency && chosen != null && "Open the causes of ", timeAt(index))),
    h("div.axes.muted",
      h("div.ticks", ticks.map((tick) => h("span", format(tick).replace(".0 ", " ")))),
      h(isLatency ? "div.plot.opens" : "div.plot", slider,
        h("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" },
          ticks.map((tick) => h("line.grid", { x1: 0, x2: WIDTH, y1: y(tick), y2: y(tick) })),
          lines.map((line, number) => h(`path.color-${number}`, { d: outline(line.values, x, y) })),
          chosen != null && h("line.cursor", { x1: x(chosen), x2: x(chosen), y1: 0, y2: HEIGHT }))),
      h("div.times", [0, Math.round(last / 2), last].map((index) => h("span", timeAt(index).slice(0, last * stepMs < SHORT_SPAN_MS ? 8 : 5))))),
    h("ul.keys", lines.map((line, number) => h(`li.color-${number}`, h("span", line.label.cloneNode?.(true) ?? line.label), h("strong", format(line.values[index]))))),
  ];
}

export function chart(spec) {
  charts.set(spec.title, spec);
  return h("section.card.chart", { "data-title": spec.title }, parts(spec));
}

/** Calls a handler with the plot of an event, and the data of its chart. */
function onPlot(type, handle) {
  addEventListener(type, (event) => {
    const plot = event.target.closest?.(".plot");
    if (plot) handle(event, plot, charts.get(plot.closest(".chart").dataset.title));
  }, { capture: true });
}

/** Without an index, the chart shows its newest values again. */
function choose(plot, spec, index) {
  const within = Math.max(0, Math.min(lastIndex(spec), Math.round(index)));
  cursor = index == null ? {} : { title: spec.title, timeMs: spec.firstMs + within * spec.stepMs };
  update(plot.closest(".chart"), parts(spec));
}

function indexAtPointer(event, plot, spec) {
  const { left, width } = plot.getBoundingClientRect();
  return ((event.clientX - left) / width) * lastIndex(spec);
}

/** Opens the moment with a value that is nearest to the chosen one. */
function open(spec) {
  if (!spec.isLatency) return;
  const chosen = chosenIndex(spec) ?? newestKnown(spec);
  const known = [...spec.lines[0].values.keys()].filter((index) => spec.lines.some((line) => line.values[index] != null));
  const [index] = known.sort((left, right) => Math.abs(left - chosen) - Math.abs(right - chosen));
  cursor = {};
  location.hash = address("moment", { time: spec.firstMs + index * spec.stepMs });
}

onPlot("pointermove", (event, plot, spec) => choose(plot, spec, indexAtPointer(event, plot, spec)));
onPlot("pointerleave", (event, plot, spec) => event.target === plot && choose(plot, spec, null));
onPlot("click", (event, plot, spec) => {
  choose(plot, spec, indexAtPointer(event, plot, spec));
  open(spec);
});
onPlot("keydown", (event, plot, spec) => {
  if (event.key === "Enter") open(spec);
  if (!Object.hasOwn(KEY_STEPS, event.key)) return;
  event.preventDefault();
  choose(plot, spec, (chosenIndex(spec) ?? newestKnown(spec)) + KEY_STEPS[event.key]);
});
