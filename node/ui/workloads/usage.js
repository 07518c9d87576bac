// Charts of the resources that tasks use. The machines keep a day of CPU, memory and requests. The browser collects the
// rest while the page is open.

import { api } from "../core/api.js";
import { chart } from "../core/chart.js";
import { h } from "../core/dom.js";
import { byName, bytes, cores, listed } from "../core/format.js";
import { live } from "../core/live.js";
import { empty, notice } from "../core/states.js";
import { card } from "../core/widgets.js";
import { sampleCharts } from "./samples.js";

/** @typedef {Api.StatsRow & {rates: Record<string, number>}} Reading A sample, with its counters' growth per second. */
/** @typedef {{at: number, rows: Reading[]}} Sample */
/** @typedef {import("../core/chart.js").Series} Series */

const EVERY_MS = 2000;
const KEPT_MS = 10 * 60_000;
/** A longer pause between samples, such as in a hidden tab, is drawn as a gap. */
const GAP_MS = 20_000;
const SERIES_MAX = 12;
const COUNTERS = /** @type {const} */ (["cpu_us", "received_bytes", "sent_bytes", "read_bytes", "written_bytes"]);

/** @param {Api.StatsRow} row @param {Reading | undefined} before @returns {Reading} */
function reading(row, before) {
  if (!before) return { ...row, rates: { cpu_us: row.cpu_millis * 1000 } };
  if (row.at <= before.at) return before;
  const seconds = (row.at - before.at) / 1000;
  const rate = (/** @type {(typeof COUNTERS)[number]} */ name) => ((row[name] ?? 0) - (before[name] ?? 0)) / seconds;
  return { ...row, rates: Object.fromEntries(COUNTERS.map((name) => [name, Math.max(0, rate(name))])) };
}

/** Adds up the tasks of each service, so that a sample of a large app stays small. @param {Reading[]} rows */
function perService(rows) {
  const add = (/** @type {Reading} */ sum, /** @type {Reading} */ row) => ({
    ...sum,
    memory_bytes: sum.memory_bytes + row.memory_bytes,
    rates: Object.fromEntries(COUNTERS.map((name) => [name, (sum.rates[name] ?? 0) + (row.rates[name] ?? 0)])),
  });
  return [...Map.groupBy(rows, (row) => row.service).values()].map((group) => group.reduce(add));
}

/**
 * Returns an element with charts: for one task, or for each service of an app.
 * @param {{app: string, service?: string, task?: string}} subject
 * @param {AbortSignal} signal
 */
export function usageCharts({ app, service, task }, signal) {
  let lacksSamples = false;
  const slot = task?.split(".").slice(2).join(".");
  const stored = sampleCharts({ app, service, slot }, signal, (isLacking) => (lacksSamples = isLacking));
  const current = liveCharts({ app, service, task }, signal, () => lacksSamples);
  return h("div", { class: "stack" }, stored, current);
}

/**
 * @param {{app: string, service?: string, task?: string}} subject
 * @param {AbortSignal} signal
 * @param {() => boolean} lacksSamples Whether CPU and memory need live charts too.
 */
function liveCharts({ app, service, task }, signal, lacksSamples) {
  /** @type {Sample[]} */
  let samples = [];
  /** @type {Map<string, Reading>} */
  let latest = new Map();

  const load = async () => {
    /** @type {Api.Stats} */
    const { stats, remarks = [], unanswered = [] } = await api.get("/v1/stats", { query: { app, service }, signal });
    const rows = stats.filter((row) => !task || row.task === task).map((row) => reading(row, latest.get(row.claim)));
    latest = new Map(rows.map((row) => [row.claim, row]));
    const at = Date.now();
    if (at - (samples.at(-1)?.at ?? at) > GAP_MS) samples.push({ at: at - 1, rows: [] });
    samples = [...samples.filter((sample) => sample.at > at - KEPT_MS), { at, rows: perService(rows) }];
    return unanswered.length ? [`No answer from ${listed(unanswered)}.`, ...remarks] : remarks;
  };

  /** @param {string} name @param {(row: Reading) => number | null | undefined} value @param {string} [only] @returns {Series} */
  const series = (name, value, only) => ({
    name,
    points: samples.map(({ at, rows }) => {
      const values = rows.filter((row) => !only || row.service === only).flatMap((row) => value(row) ?? []);
      return [at, values.length ? values.reduce((sum, one) => sum + one) : null];
    }),
  });

  /** @param {(row: Reading) => number} value @param {(row: Reading) => number | null | undefined} limit @returns {Series[]} */
  const used = (value, limit) => {
    if (task) {
      /** @type {Series} */
      const ceiling = { ...series("Limit", limit), style: "dashed", color: "var(--muted)", isCeiling: true };
      return [series("Used", value), ...(ceiling.points.some(([, one]) => one) ? [ceiling] : [])];
    }
    const names = [...new Set(samples.flatMap(({ rows }) => rows.map((row) => row.service)))].sort(byName);
    return names.slice(0, SERIES_MAX).map((name) => ({ ...series(name, value, name), style: "line" }));
  };

  /** @param {string[]} remarks */
  const render = (remarks) => {
    const notices = remarks.map((remark) => notice("warn", remark));
    if (!samples.some((sample) => sample.rows.length)) {
      const isBlank = !task && lacksSamples();
      return [notices, isBlank && card(null, empty("No task is running", "The charts start when a task runs."))];
    }
    const rate = (/** @type {string} */ name, /** @type {string} */ counter) =>
      series(name, (row) => row.rates[counter]);
    const perSecond = (/** @type {number} */ value) => `${bytes(value)}/s`;
    const cpu = used(
      (row) => (row.rates["cpu_us"] ?? 0) / 1000,
      (row) => row.cpu_limit_millis,
    );
    const memory = used(
      (row) => row.memory_bytes,
      (row) => row.memory_limit_bytes,
    );
    const standIns = [
      { label: "CPU", series: cpu, format: cores, max: 100 },
      { label: "Memory", series: memory, format: bytes, max: 2 ** 20 },
    ];
    const charts = [
      ...(lacksSamples() ? standIns : []),
      { label: "Network", series: [rate("In", "received_bytes"), rate("Out", "sent_bytes")], format: perSecond },
      { label: "Disk", series: [rate("Read", "read_bytes"), rate("Written", "written_bytes")], format: perSecond },
    ];
    const cards = charts.map((options) =>
      card({ title: options.label, actions: h("small", null, "Live") }, chart({ max: 1024, ...options })),
    );
    return [notices, h("div", { class: task && lacksSamples() ? "usage-charts compact" : "usage-charts" }, cards)];
  };

  const root = h("div", { class: "stack" });
  live(root, signal, load, render, { everyMs: EVERY_MS });
  return root;
}
