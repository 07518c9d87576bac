// One machine's measured use beside its reservations, over the last hour.

import { api, path } from "../core/api.js";
import { chart, seriesColor, withGaps } from "../core/chart.js";
import { h } from "../core/dom.js";
import { bytes, cores } from "../core/format.js";
import { live } from "../core/live.js";
import { can } from "../core/session.js";
import { card } from "../core/widgets.js";

/** @typedef {import("../core/chart.js").Series} Series */

const EVERY_MS = 5000;
/** Points that are further apart are not joined. */
const GAP_MS = 150_000;

/** @param {Api.MachineRow} machine @param {AbortSignal} signal */
export function machineCharts(machine, signal) {
  const root = h("div", { class: "columns machine-charts" });
  /** @type {() => Promise<Api.MachineUsage>} */
  const load = () => api.get(path`/v1/machines/${machine.id}/usage`, { signal });
  /** @param {Api.MachineUsage} usage */
  const render = ({ points }) => {
    /** @param {string} label @param {"cpu_millis" | "memory_bytes"} resource @param {(value: number) => string} format */
    const draw = (label, resource, format) => {
      const values = (/** @type {(point: (typeof points)[0]) => number | undefined} */ value) =>
        withGaps(
          points.map((point) => [point.at, value(point) ?? 0]),
          GAP_MS,
        );
      const tasks = can("cluster") ? "Used by tasks" : "Used by your tasks";
      /** @type {Series[]} */
      const series = [
        {
          name: "Capacity",
          points: values(() => machine[resource]),
          color: "var(--muted)",
          style: "dashed",
          isCeiling: true,
        },
        {
          name: "Allocated",
          points: values((point) => point.allocated[resource]),
          color: seriesColor(0),
          isCeiling: true,
        },
        { name: tasks, points: values((point) => point.used[resource]), color: seriesColor(1) },
      ];
      if (points.some((point) => point.host)) {
        const host = values((point) => point.host?.[resource]);
        series.push({ name: "Used in total", points: host, color: seriesColor(2), style: "line" });
      }
      return card({ title: label, actions: h("small", null, "Last hour") }, chart({ label, series, format, max: 100 }));
    };
    return [draw("CPU", "cpu_millis", cores), draw("Memory", "memory_bytes", bytes)];
  };
  live(root, signal, load, render, { everyMs: EVERY_MS });
  return root;
}
