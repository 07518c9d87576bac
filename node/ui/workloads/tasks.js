// The states of tasks and services, and the table of tasks.

import { ApiError, path } from "../core/api.js";
import { h } from "../core/dom.js";
import { byName, number } from "../core/format.js";
import { href } from "../core/router.js";
import { table } from "../core/table.js";
import { badge, chips, link, time } from "../core/widgets.js";

/** @typedef {import("../core/states.js").Tone} Tone */
/** @typedef {{state: string, tone: Tone, tasks: Api.TaskRow[], ready: number, wanted: number}} Summary */

const ENDED = ["exited", "failed", "stopped", "preempted", "superseded"];
/** The most tasks that are drawn as separate squares. */
const CELLS_MAX = 40;
/** @type {Record<string, Tone>} The states of services, the most urgent first. */
const STATES = {
  failed: "bad",
  failing: "bad",
  pending: "warn",
  updating: "info",
  starting: "info",
  running: "ok",
  sleeping: "muted",
  scheduled: "muted",
  completed: "muted",
  stopped: "muted",
};

/** Turns the status 404 into `null`: `request.catch(missing)`. @param {unknown} error */
export function missing(error) {
  if (error instanceof ApiError && error.status === 404) return null;
  throw error;
}

/** @param {Api.TaskRow} row */
export function isLive(row) {
  return !ENDED.includes(row.state) && !row.lost;
}

/**
 * Selects the live attempt of each task, or else the newest. A pending one gets the exit code of the one before it.
 * @param {Api.TaskRow[]} rows Newest first.
 */
export function current(rows) {
  const rank = (/** @type {Api.TaskRow} */ row) => (isLive(row) ? 2 : Number(row.state !== "superseded"));
  /** @type {Map<string, Api.TaskRow>} */
  const tasks = new Map();
  for (const row of rows) {
    const held = tasks.get(row.task);
    if (!held || rank(row) > rank(held)) tasks.set(row.task, row);
  }
  const newestEnded = new Map(
    rows
      .filter((row) => !isLive(row))
      .reverse()
      .map((row) => [row.task, row]),
  );
  const withExit = (/** @type {Api.TaskRow} */ row) => {
    const before = row.state === "pending" && newestEnded.get(row.task);
    return before && before.state === "exited" && !before.outdated ? { ...row, exit_code: before.exit_code } : row;
  };
  return [...tasks.values()].map(withExit).sort((a, b) => byName(a.task, b.task));
}

/** @param {Api.TaskRow} row @returns {[label: string, tone: Tone]} */
export function stateOf(row) {
  if (row.lost) return ["lost", "bad"];
  // A task that has lost only one of its processes keeps running, and may be healthy.
  if (row.oom_killed && row.state !== "running") return ["out of memory", "bad"];
  switch (row.state) {
    case "running":
      if (row.health === "starting") return ["starting", "info"];
      return [row.health ?? "running", row.health === "unhealthy" ? "bad" : "ok"];
    case "exited":
      return row.exit_code ? [`exited (${row.exit_code})`, "bad"] : ["completed", "muted"];
    case "failed":
      return ["failed", "bad"];
    case "pending":
      return row.exit_code ? [`crashed (${row.exit_code})`, "bad"] : ["pending", "warn"];
    case "sleeping":
      return [row.state, "muted"];
    case "preempted":
      return [row.state, "warn"];
    default:
      return [row.state, isLive(row) ? "info" : "muted"];
  }
}

/** @type {Record<string, string>} */
const RESOURCES = {
  cpu_millis: "CPU",
  memory_bytes: "memory",
  spare_cpu_millis: "spare CPU",
  spare_memory_bytes: "spare memory",
  disk_bytes: "disk",
};

/** Peers compare some reasons, so those keep a wording that is not meant for users. @param {string} text */
export function plainReason(text) {
  return text
    .replace("no longer wanted", "its service was stopped, scaled down or removed")
    .replace(/(?<=(?:too small|full|hard limit): )\w+_(?:millis|bytes)\b/g, (name) => RESOURCES[name] ?? name);
}

/** @param {Api.TaskRow} row */
export function taskBadge(row) {
  const [label, tone] = stateOf(row);
  if (row.oom_killed && tone === "ok") return badge(`${label}, lost a process: out of memory`, "warn");
  return badge(label, tone);
}

/** @param {Api.ServiceSpec} spec @param {Api.TaskRow[]} rows The tasks of this service. @returns {Summary} */
export function summarize(spec, rows) {
  const all = current(rows).filter((row) => isLive(row) || !["stopped", "superseded"].includes(row.state));
  const tasks = spec.schedule ? all.filter(isLive) : all;
  const live = tasks.filter(isLive);
  const has = (/** @type {Tone} */ tone, among = tasks) => among.some((row) => stateOf(row)[1] === tone);
  const ready = tasks.filter((row) => ["ok", "muted"].includes(stateOf(row)[1])).length;
  const isCounted = spec.mode !== "global" && !spec.schedule && !spec.batch;
  const wanted = isCounted && tasks.every(isLive) ? (spec.replicas ?? 0) : tasks.length;
  let state = "running";
  if (!spec.replicas && !live.length) state = "stopped";
  else if (has("bad", live)) state = "failing";
  else if (live.some((row) => row.outdated)) state = "updating";
  else if (has("bad")) state = "failed";
  else if (has("warn")) state = "pending";
  else if (has("info")) state = "starting";
  else if (live.some((row) => row.state === "sleeping")) state = "sleeping";
  else if (!live.length) state = spec.schedule ? "scheduled" : tasks.length ? "completed" : "pending";
  return { state, tone: STATES[state] ?? "muted", tasks, ready, wanted };
}

/**
 * Summarizes each service of an app, and the app as a whole.
 * @param {Api.App} app @param {Api.TaskRow[]} rows @param {Api.FailedRun[]} [failedRuns] Those of any app.
 */
export function summarizeApp(app, rows, failedRuns = []) {
  const byService = Map.groupBy(rows, (row) => row.service);
  const services = Object.entries(app.spec.services ?? {}).map(([name, spec]) => {
    const summary = summarize(spec, byService.get(name) ?? []);
    const failedRun = failedRuns.find((run) => run.app === app.app && run.service === name);
    if (failedRun) [summary.state, summary.tone] = ["failing", "bad"];
    return { name, spec, failedRun, ...summary };
  });
  const state = Object.keys(STATES).find((one) => services.some((service) => service.state === one)) ?? "stopped";
  const active = services.filter((service) => service.state !== "completed" || state === "completed");
  return {
    services,
    state,
    tone: STATES[state] ?? "muted",
    tasks: active.flatMap((service) => service.tasks),
    ready: active.reduce((sum, service) => sum + service.ready, 0),
    wanted: active.reduce((sum, service) => sum + service.wanted, 0),
  };
}

/** One square per task, in the colour of its state. Old revisions are hollow. @param {Api.TaskRow[]} tasks */
export function cells(tasks) {
  if (tasks.length > CELLS_MAX) {
    const parts = [...Map.groupBy(tasks, (row) => `${stateOf(row)[1]} ${row.outdated ? "old" : ""}`)].sort();
    const part = (/** @type {(typeof parts)[0]} */ [tone, rows]) =>
      h("i", { class: `task-cell ${tone}`, key: tone, style: { flex: rows.length } });
    return h("span", { class: "task-cells merged" }, parts.map(part));
  }
  const cell = (/** @type {Api.TaskRow} */ row) => {
    const [label, tone] = stateOf(row);
    return h("a", {
      class: `task-cell ${tone} ${row.outdated ? "old" : ""}`,
      key: row.task,
      href: href(path`/tasks/${row.task}`),
      title: `${row.task}: ${label}${row.machine ? ` on ${row.machine}` : ""}`,
      // The table of tasks has the same links.
      tabindex: -1,
    });
  };
  return h("span", { class: "task-cells", "aria-hidden": "true" }, tasks.map(cell));
}

/** @param {Summary} summary */
export function readiness({ tasks, ready, wanted }) {
  if (!wanted && !tasks.length) return h("span", { class: "muted" }, "–");
  return h("span", { class: "readiness" }, h("span", null, `${number(ready)}/${number(wanted)}`), cells(tasks));
}

/** @param {Array<Api.PortRow | Api.PortSpec>} ports */
export function portChips(ports) {
  const text = (/** @type {(typeof ports)[0]} */ { host, container, following, protocol }) => {
    const range = (/** @type {number} */ first) => (following ? `${first}-${first + following}` : String(first));
    const target = container && container !== host ? ` → ${range(container)}` : "";
    return `${host ? range(host) : "any"}${target}${protocol === "tcp" ? "" : `/${protocol}`}`;
  };
  // The image `host` has a port without numbers, which a machine assigns.
  const numbered = ports.filter((port) => port.host || port.container);
  return numbered.length > 0 && chips([...new Set(numbered.map(text))]);
}

/** @param {string | null | undefined} name */
export function machineLink(name) {
  return name ? link(path`/machines/${name}`, name) : h("span", { class: "muted" }, "–");
}

/**
 * Running tasks come first, and ended ones last. `spare` names the spare tasks.
 * @param {import("../core/dom.js").Child} empty @returns {(rows: Api.TaskRow[], spare?: string[]) => HTMLElement}
 */
export function taskTable(empty) {
  /** @type {Set<string>} */
  let spareTasks = new Set();
  const tier = (/** @type {Api.TaskRow} */ row) => (spareTasks.has(row.task) ? "spare" : null);
  const list = table({
    key: (/** @type {Api.TaskRow} */ row) => `${row.task} ${row.claim}`,
    empty,
    search: (row) => [row.task, row.state, stateOf(row)[0], tier(row), row.machine, row.address, row.reason].join(" "),
    columns: [
      {
        title: "Task",
        sort: (row) => row.task,
        cell: (row) => [link(path`/tasks/${row.task}`, row.task), row.reason && detail(plainReason(row.reason))],
      },
      {
        title: "State",
        sort: (row) => stateOf(row)[0],
        cell: (row) => [
          taskBadge(row),
          tier(row) && detail(tier(row)),
          row.outdated && isLive(row) && detail("old revision"),
        ],
      },
      { title: "Machine", sort: (row) => row.machine ?? "", cell: (row) => machineLink(row.machine) },
      { title: "Address", class: "wide", cell: (row) => h("span", { class: "mono" }, row.address) },
      { title: "Ports", class: "wide", cell: (row) => portChips(row.ports) },
      { title: "Attempt", class: "number wide", sort: (row) => row.attempt, cell: (row) => row.attempt || "–" },
      { title: "Started", class: "wide", sort: (row) => row.started_at ?? "", cell: (row) => time(row.started_at) },
    ],
  });
  const rank = (/** @type {Api.TaskRow} */ row) => (isLive(row) ? Number(row.state !== "running") : 2);
  return (rows, spare) => {
    spareTasks = new Set(spare);
    return list(rows.toSorted((a, b) => rank(a) - rank(b)));
  };
}

/** A second line in a table's cell. @param {import("../core/dom.js").Child} text */
export function detail(text) {
  return h("small", { class: "detail" }, text);
}
