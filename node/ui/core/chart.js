// Charts of values over time, and the colours of series.

import { h, svg } from "./dom.js";
import { clock } from "./format.js";

/**
 * @typedef {object} Series
 * @property {string} name
 * @property {Array<[at: number, value: number | null]>} points In order of time. `null` leaves a gap.
 * @property {string} [color] A CSS colour.
 * @property {"area" | "line" | "dashed" | "legend"} [style] With `legend`, the series is only a number in the legend.
 * @property {boolean} [isCeiling] The series is a limit of the others. It is drawn only if it leaves them visible.
 */
/** @typedef {{at: number, kind: "release" | "kill", text: string}} Mark An event, drawn as a vertical line. */

/** A ceiling is drawn while it is at most this many times the highest other value. */
const CEILING_RATIO_MAX = 5;
/** The axis ends this far above the use. At the very top, a steady use would look like a full one. */
const HEADROOM = 1.2;

/** The number of `--series-N` colours in the stylesheet. */
export const COLORS = 12;

/** @param {number} index */
export function seriesColor(index) {
  return `var(--series-${index % COLORS})`;
}

/**
 * A chart that fills the width of its parent. The legend shows the last values, or those under the pointer.
 * @param {object} options
 * @param {string} options.label
 * @param {Series[]} options.series
 * @param {(value: number) => string} options.format
 * @param {number} [options.from] ms since 1970.
 * @param {number} [options.to]
 * @param {number} [options.max] The least value at the top of the axis.
 * @param {Mark[]} [options.marks]
 */
export function chart({ label, series, format, from, to, max = 0, marks = [] }) {
  const points = series.flatMap((one) => one.points);
  const end = to ?? (points.length ? Math.max(...points.map(([at]) => at)) : Date.now());
  const start = from ?? Math.min(end - 60_000, ...points.map(([at]) => at));
  const isShown = (/** @type {number} */ at) => at >= start && at <= end;
  const peak = (/** @type {Series} */ one) =>
    one.points.reduce((most, [at, value]) => (isShown(at) ? Math.max(most, value ?? 0) : most), 0);

  // The axis follows the use. A distant ceiling would press it into a flat line.
  const plotted = series.filter((one) => one.style !== "legend");
  const use = Math.max(0, ...plotted.filter((one) => !one.isCeiling).map(peak));
  const reach = use ? Math.max(max, use * CEILING_RATIO_MAX) : Infinity;
  const drawn = plotted.filter((one) => !one.isCeiling || peak(one) <= reach);
  const top = Math.max(max, use * HEADROOM, ...drawn.map(peak)) || 1;

  const x = (/** @type {number} */ at) => (((at - start) / (end - start)) * 100).toFixed(2);
  const y = (/** @type {number} */ value) => (100 - (value / top) * 100).toFixed(2);
  const color = (/** @type {Series} */ one) => one.color ?? seriesColor(series.indexOf(one));

  const shapes = drawn.map((one) => {
    const runs = unbroken(one.points.filter(([at]) => isShown(at)));
    const line = (/** @type {[number, number][]} */ run) =>
      `M${run.map(([at, value]) => `${x(at)} ${y(value)}`).join("L")}h0`;
    const area = (/** @type {[number, number][]} */ run) => `${line(run)}V100H${x(run[0]?.[0] ?? start)}z`;
    return svg(
      "g",
      { style: { color: color(one) } },
      (one.style ?? "area") === "area" && svg("path", { class: "area", d: runs.map(area).join("") }),
      svg("path", { class: `line ${one.style ?? ""}`, d: runs.map(line).join("") }),
      svg("path", {
        class: "line dots",
        d: runs
          .filter((run) => run.length === 1)
          .map(line)
          .join(""),
      }),
    );
  });
  const markLine = (/** @type {Mark} */ { at, kind, text }) =>
    h("span", { class: `chart-mark ${kind}`, style: { left: `${x(at)}%` }, title: `${clock(at)} ${text}` });

  const valueAt = (/** @type {Series} */ one, /** @type {number} */ at) => {
    const value = one.points.findLast(([time]) => time <= Math.min(at, end))?.[1];
    return value === null || value === undefined ? "–" : format(value);
  };
  const inspect = (/** @type {PointerEvent} */ event) => {
    const plot = /** @type {HTMLElement} */ (event.currentTarget);
    const box = plot.getBoundingClientRect();
    const share = event.type === "pointerleave" ? Infinity : (event.clientX - box.left) / box.width;
    plot
      .closest("figure")
      ?.querySelectorAll("figcaption b")
      .forEach((node, index) => {
        const one = series[index];
        if (one) node.textContent = valueAt(one, start + share * (end - start));
      });
    plot.closest("figure")?.style.setProperty("--pointer", `${Math.min(share, 1) * 100}%`);
  };
  const entry = (/** @type {Series} */ one) =>
    h(
      "span",
      null,
      drawn.includes(one) && h("i", { class: `swatch ${one.style ?? ""}`, style: { color: color(one) } }),
      one.name,
      h("b", null, valueAt(one, Infinity)),
    );
  return h(
    "figure",
    { class: "chart", "aria-label": label },
    h(
      "div",
      { class: "y-axis" },
      [top, top / 2].map((value) => h("span", null, format(value))),
      h("span", null, "0"),
    ),
    h(
      "div",
      { class: "plot", onpointermove: inspect, onpointerleave: inspect },
      svg("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": "true" }, shapes),
      marks.filter(({ at }) => isShown(at)).map(markLine),
    ),
    h(
      "div",
      { class: "x-axis" },
      [start, (start + end) / 2, end].map((at) => h("span", null, clock(at, end - start < 600_000))),
    ),
    h("figcaption", { class: "legend" }, series.map(entry)),
  );
}

/** Adds a gap between points that are more than `gapMs` apart. @param {Series["points"]} points @param {number} gapMs */
export function withGaps(points, gapMs) {
  return points.flatMap(([at, value], index) => {
    /** @type {Series["points"]} */
    const gap = at - (points[index - 1]?.[0] ?? at) > gapMs ? [[at - 1, null]] : [];
    return gap.concat([[at, value]]);
  });
}

/** Splits points at their gaps. @param {Series["points"]} points */
function unbroken(points) {
  /** @type {[number, number][][]} */
  const runs = [[]];
  for (const [at, value] of points) {
    if (value === null) runs.push([]);
    else runs.at(-1)?.push([at, value]);
  }
  return runs.filter((run) => run.length);
}
