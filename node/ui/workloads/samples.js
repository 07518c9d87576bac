// The last day of each service, or of one task: its CPU, memory and requests, with its releases and kills.

import { api, path } from "../core/api.js";
import { chart, withGaps } from "../core/chart.js";
import { h } from "../core/dom.js";
import { bytes, clock, cores, count, listed, number } from "../core/format.js";
import { live, refresh } from "../core/live.js";
import { notice } from "../core/states.js";
import { card, segmented } from "../core/widgets.js";
import { missing } from "./tasks.js";

/** @typedef {Api.AppSamples & Api.Freshness} Samples */
/** @typedef {import("../core/chart.js").Series} Series */
/** @typedef {import("../core/chart.js").Mark} Mark */
/** @typedef {"hour" | "day" | number} Period A number is the time of an event, and selects the hour around it. */

const MINUTE_MS = 60_000;
const HOUR_MS = 60 * MINUTE_MS;
/** The shortest axis. It grows to a day with the samples. */
const SPAN_MS_MIN = 10 * MINUTE_MS;
/** The hour around an event ends this long after it, because its causes come before it. */
const AFTERMATH_MS = 10 * MINUTE_MS;
/** Points that are further apart are not joined. */
const GAP_MS = 1.5 * MINUTE_MS;
const EVERY_MS = 5000;
/** A response grows with its points and reaches many machines, so a large one is fetched less often. */
const PER_POINT_MS = 50;
const PER_MACHINE_MS = 500;
const EVENTS_LISTED = 4;

/** @type {Record<Api.KillCause, string>} */
const CAUSES = {
  out_of_memory: "ran out of memory",
  process_out_of_memory: "lost a process for lack of memory",
  // Without an exit code, it has not crashed. It may have passed its deadline, or ended with its machine.
  crash: "failed",
  failed_health_check: "failed its health check",
};
/** @type {Omit<Series, "points">} */
const LIMIT = { name: "Limit", style: "dashed", color: "var(--muted)", isCeiling: true };

/** The releases and kills, oldest first. @param {Samples} samples @param {Api.ServiceSamples} service @returns {Mark[]} */
function marksOf({ releases }, { service, kills }) {
  /** @type {(release: Api.RevisionRow) => Mark} */
  const released = ({ at, author, summary }) => ({
    at: Date.parse(at),
    kind: "release",
    text: `Release by ${author}: ${summary}`,
  });
  /** @type {(kill: Api.SampledKill) => Mark} */
  const killed = ({ at, slot, cause, exit_code }) => {
    const hasCrashed = cause === "crash" && typeof exit_code === "number";
    const what = hasCrashed ? `crashed with exit code ${exit_code}` : CAUSES[cause];
    return { at, kind: "kill", text: `${service}.${slot} ${what}` };
  };
  return [...releases.map(released), ...kills.map(killed)].sort((a, b) => a.at - b.at);
}

/** The ends of the time axis, which all charts of a page share. @param {Samples} samples @param {Period} period */
function axisOf(samples, period) {
  const now = samples.as_of;
  if (period !== "day") {
    const to = period === "hour" ? now : Math.min(now, period + AFTERMATH_MS);
    return { from: to - HOUR_MS, to };
  }

  // On an axis of a whole day, a young app would be a dot at the edge.
  const firsts = samples.services.flatMap((one) => [one.points[0]?.at ?? now, marksOf(samples, one)[0]?.at ?? now]);
  return { from: Math.max(samples.since, Math.min(now - SPAN_MS_MIN, ...firsts)), to: now };
}

/**
 * The charts of one service or task, without their axis and marks.
 * @param {Samples} samples @param {Api.ServiceSamples} service @param {boolean} isTask
 */
function chartsOf({ as_of: now, gaps, unasked }, { points, routed }, isTask) {
  /** @param {(point: Api.SamplePoint) => number | null | undefined} value */
  const values = (value, from = points) => {
    /** @type {Series["points"]} */
    const known = from.map((point) => [Math.min(point.at + MINUTE_MS / 2, now), value(point) ?? null]);
    // The legend must not show an old value as the present one.
    const isStale = now - (points.at(-1)?.at ?? now) > MINUTE_MS + GAP_MS;
    return withGaps(isStale ? [...known, [now, null]] : known, GAP_MS);
  };
  /** @param {(point: Api.SamplePoint) => number | null | undefined} value @returns {Series[]} */
  const limit = (value) => (points.some(value) ? [{ ...LIMIT, points: values(value) }] : []);

  /** @type {Series[]} */
  const cpu = [
    { name: "Used", points: values(({ used }) => used?.cpu_millis) },
    ...limit(({ used }) => used?.cpu_limit_millis),
  ];

  // A limit applies to each task, so the largest task tells how near a kill is.
  const hasSeveral = points.some(({ used }) => used && used.memory_bytes > used.task_memory_bytes);
  /** @type {Series[]} */
  const memory = [
    { name: hasSeveral ? "Largest task" : "Used", points: values(({ used }) => used?.task_memory_bytes) },
    ...limit(({ used }) => used?.task_memory_limit_bytes),
  ];
  if (hasSeveral) memory.push({ name: "All tasks", style: "legend", points: values(({ used }) => used?.memory_bytes) });

  const charts = [
    { title: "CPU", series: cpu, format: cores, max: 20 },
    { title: "Memory", series: memory, format: bytes, max: 2 ** 20 },
  ];
  if (isTask || !(routed || points.some((point) => point.requests))) return charts;

  // The count of the current minute would look like a drop. And a missing machine may have had all the requests.
  const ended = points.filter(({ at }) => at + MINUTE_MS <= now);
  const isKnown = (/** @type {Api.SamplePoint} */ point) => point.requests > 0 || (!gaps.length && !unasked);
  /** @type {Series[]} */
  const requests = [
    { name: "All", points: values((point) => (isKnown(point) ? point.requests : null), ended) },
    { name: "Errors", color: "var(--warn)", points: values((point) => (isKnown(point) ? point.errors : null), ended) },
  ];
  const format = (/** @type {number} */ value) => number(Math.round(value));
  return [...charts, { title: "Requests per minute", series: requests, format, max: 10 }];
}

/** Says whose samples the charts lack. @param {Samples} samples */
function gapNotices({ gaps, unasked }) {
  const byReason = [...Map.groupBy(gaps, (gap) => gap.reason)].map(([reason, group]) =>
    notice("warn", `The charts lack samples of ${listed(group.map((gap) => gap.machine))}.`, `Reason: ${reason}.`),
  );
  const rest = `The charts lack the requests and tasks of ${count(unasked, "further machine")}.`;
  return [byReason, unasked > 0 && notice("info", rest, "The page asks only a part of a large cluster.")];
}

/**
 * The latest events on the axis. Each leads to the hour around it.
 * @param {Mark[]} marks @param {(period: Period) => void} choose
 */
function eventList(marks, choose) {
  const item = (/** @type {Mark} */ { at, kind, text }) =>
    h(
      "li",
      { class: kind },
      h(
        "button",
        { type: "button", title: "Show the hour around it", onclick: () => choose(at) },
        h("time", { title: new Date(at).toLocaleString() }, clock(at)),
        h("span", null, text),
      ),
    );

  // Each kind has its own room, so a task that keeps crashing does not hide the release before it.
  const latest = [...Map.groupBy(marks, (mark) => mark.kind).values()].flatMap((group) => group.slice(-EVENTS_LISTED));
  const earlier = marks.length - latest.length;
  return h(
    "ul",
    { class: "chart-events", "aria-label": "Events" },
    latest.sort((a, b) => b.at - a.at).map(item),
    earlier > 0 && h("li", { class: "muted" }, `and ${count(earlier, "earlier event")}`),
  );
}

/**
 * Returns an element with the stored charts of each service of an app, or of the task in `slot`.
 * @param {{app: string, service?: string, slot?: string}} subject
 * @param {AbortSignal} signal
 * @param {(isLacking: boolean) => void} report Learns whether no machine supplies samples, as for a single run.
 */
export function sampleCharts({ app, service, slot }, signal, report) {
  /** @type {Period} */
  let period = "day";
  let selected = service ?? "";
  /** @type {{selected: string, dueAt: number, samples: Samples | null} | undefined} */
  let last;

  const load = async () => {
    if (last?.selected === selected && performance.now() < last.dueAt) return last.samples;

    const asked = selected;
    const query = { service: asked || null, slot };
    /** @type {Samples | null} */
    const samples = await api.get(path`/v1/apps/${app}/samples`, { query, signal }).catch(missing);
    const points = samples?.services.flatMap((one) => one.points) ?? [];
    const restMs = samples?.services.length
      ? points.length * PER_POINT_MS + samples.members_seen * PER_MACHINE_MS
      : MINUTE_MS;
    last = { selected: asked, dueAt: performance.now() + Math.min(restMs, MINUTE_MS), samples };

    // The selected service may have left the app.
    if (!samples && !service) selected = "";
    report(!samples?.services.length || (samples.gaps.length > 0 && !points.some((point) => point.used)));
    return samples;
  };

  const choose = (/** @type {Period} */ chosen) => {
    period = chosen;
    redraw();
  };

  /** @param {Samples} samples */
  const toolbar = ({ service_names: names, services }) => {
    const onchange = (/** @type {Event} */ event) => {
      selected = /** @type {HTMLSelectElement} */ (event.currentTarget).value;
      refresh();
    };
    const isPartial = !selected && services.length < names.length;
    const picker = h(
      "select",
      { "aria-label": "Service", onchange },
      h("option", { value: "" }, isPartial ? `The first ${services.length} services` : "All services"),
      names.map((name) => h("option", { selected: name === selected }, name)),
    );
    /** @type {Array<["hour" | "day", string]>} */
    const periods = [
      ["hour", "Last hour"],
      ["day", "Last day"],
    ];
    return h(
      "div",
      { class: "row" },
      !service && names.length > 1 && picker,
      segmented("Period", periods, String(period), choose),
      typeof period === "number" && h("small", null, `The hour around ${clock(period)}`),
    );
  };

  /** @param {Samples | null} samples */
  const render = (samples) => {
    if (!samples?.services.length) return null;
    const axis = axisOf(samples, period);

    const content = (/** @type {Api.ServiceSamples} */ one) => {
      const marks = marksOf(samples, one).filter(({ at }) => at >= axis.from && at <= axis.to);
      const figures = chartsOf(samples, one, !!slot).map(({ title, ...options }) => {
        const label = slot ? title : `${title} of ${one.service}`;
        return h("div", { key: title }, h("h3", null, title), chart({ label, marks, ...axis, ...options }));
      });
      const blank = h("p", { class: "muted" }, "No samples of the last day. A running task is measured every 10 s.");
      return [
        one.points.length ? h("div", { class: "sample-charts" }, figures) : blank,
        marks.length > 0 && eventList(marks, choose),
      ];
    };
    const cards = samples.services.map((one) =>
      card(slot ? { title: "Resources", actions: toolbar(samples) } : one.service, content(one)),
    );
    return [!slot && toolbar(samples), gapNotices(samples), cards];
  };

  const root = h("div", { class: "stack" });
  const { redraw } = live(root, signal, load, render, { everyMs: EVERY_MS });
  return root;
}
