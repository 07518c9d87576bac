// The charts of capacity, allocation and use over the last hour.

import { api } from "../core/api.js";
import { chart, seriesColor, withGaps } from "../core/chart.js";
import { h } from "../core/dom.js";
import { bytes, cores, listed } from "../core/format.js";
import { live } from "../core/live.js";
import { card } from "../core/widgets.js";

/** @typedef {{at: number, capacity: Api.Resources, allocated: Api.Resources, used: Api.Resources}} Point */

const HOUR_MS = 3_600_000;
/** Points that are further apart are not joined. */
const GAP_MS = 150_000;
const EVERY_MS = 5000;
/** A measurement reaches every machine, so a large cluster is measured less often. */
const PER_MACHINE_MS = 60;

/** @param {AbortSignal} signal */
export function usageCharts(signal) {
  const options = { query: { namespace: null }, signal };
  const root = h("div", { class: "columns" });
  /** @type {Point[]} */
  let points = [];
  /** @type {string[]} */
  let unanswered = [];
  let [measuredAt, machines] = [0, 0];

  const load = async () => {
    const age = Date.now() - measuredAt;
    if (age < machines * PER_MACHINE_MS) return;
    /** @type {[Api.ClusterUsage & Api.Freshness, {points: Point[]} | false]} */
    const [now, history] = await Promise.all([
      api.get("/v1/usage", options),
      age > GAP_MS && api.get("/v1/usage/history", options),
    ]);
    const sum = (/** @type {"allocated" | "used"} */ field) => {
      const total = (/** @type {string} */ name) =>
        now.namespaces.reduce((all, row) => all + (row[field][name] ?? 0), 0);
      return { cpu_millis: total("cpu_millis"), memory_bytes: total("memory_bytes") };
    };
    points = (history ? history.points : points).filter(({ at }) => at > now.as_of - HOUR_MS && at < now.as_of);
    points.push({ at: now.as_of, capacity: now.capacity, allocated: sum("allocated"), used: sum("used") });
    [unanswered, measuredAt, machines] = [now.unanswered ?? [], Date.now(), now.members_seen];
  };

  /** @param {string} title @param {string} resource @param {(value: number) => string} format @param {number} max */
  const draw = (title, resource, format, max) => {
    const values = (/** @type {"capacity" | "allocated" | "used"} */ field) =>
      withGaps(
        points.map((point) => [point.at, point[field][resource] ?? 0]),
        GAP_MS,
      );
    /** @type {import("../core/chart.js").Series[]} */
    const series = [
      { name: "Capacity", points: values("capacity"), color: "var(--muted)", style: "dashed", isCeiling: true },
      { name: "Allocated", points: values("allocated"), color: seriesColor(0), isCeiling: true },
      { name: "Used", points: values("used"), color: seriesColor(1) },
    ];
    const missing = unanswered.length > 0 && h("small", null, `The use lacks the tasks of ${listed(unanswered, 4)}.`);
    return card(
      { title, actions: h("small", null, "Last hour") },
      chart({ label: title, series, format, max }),
      missing,
    );
  };
  live(
    root,
    signal,
    load,
    () => [draw("CPU", "cpu_millis", cores, 100), draw("Memory", "memory_bytes", bytes, 2 ** 20)],
    {
      everyMs: EVERY_MS,
    },
  );
  return root;
}
