// Charts of values over time, and the colours of series.

import { h, svg } from "./dom.js";
import { clock } from "./format.js";

/**
 * @typedef {object} Series
 * @property {string} name
 * @property {Array<[at: number, value: number | null]>} points In order of time. `null` leaves a gap.
 * @property {string} [color] A CSS colour.
 * @property {"area" | "line" | "dashed"} [style]
 */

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
 */
export function chart({ label, series, format, from, to, max = 0 }) {
  const points = series.flatMap((one) => one.points);
  const end = to ?? (points.length ? Math.max(...points.map(([at]) => at)) : Date.now());
  const start = from ?? Math.min(end - 60_000, ...points.map(([at]) => at));
  const top = Math.max(max, ...points.map(([, value]) => value ?? 0)) || 1;
  const x = (/** @type {number} */ at) => (((at - start) / (end - start)) * 100).toFixed(2);
  const y = (/** @type {number} */ value) => (100 - (value / top) * 100).toFixed(2);
  const color = (/** @type {Series} */ one) => one.color ?? seriesColor(series.indexOf(one));

  const shapes = series.map((one) => {
    const runs = unbroken(one.points.filter(([at]) => at >= start));
    const line = (/** @type {[number, number][]} */ run) =>
      `M${run.map(([at, value]) => `${x(at)} ${y(value)}`).join("L")}h0`;
    const area = (/** @type {[number, number][]} */ run) => `${line(run)}V100H${x(run[0]?.[0] ?? start)}z`;
    return svg(
      "g",
      { style: { color: color(one) } },
      (one.style ?? "area") === "area" && svg("path", { class: "area", d: runs.map(area).join("") }),
      svg("path", { class: `line ${one.style ?? ""}`, d: runs.map(line).join("") }),
    );
  });
  const valueAt = (/** @type {Series} */ one, /** @type {number} */ at) => {
    const value = one.points.findLast(([time]) => time <= at)?.[1];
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
      h("i", { class: `swatch ${one.style ?? ""}`, style: { color: color(one) } }),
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
