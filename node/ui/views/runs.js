// The runs of a namespace's jobs: those that wait or run, and the results of the last 30 days.

import { api, changeId, path } from "../core/api.js";
import { formDialog } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { count, duration, listed, number, sentence } from "../core/format.js";
import { live } from "../core/live.js";
import { href, setQuery } from "../core/router.js";
import { can, session } from "../core/session.js";
import { empty, notice } from "../core/states.js";
import { table } from "../core/table.js";
import { action, badge, card, link, pageHeader, time } from "../core/widgets.js";
import { loadSystemNames, systemSwitch } from "../workloads/system.js";
import { detail, missing, plainReason } from "../workloads/tasks.js";

/** @typedef {Api.RunHistoryRow & {isSystem: boolean}} Row */

/** Each request searches all machines. */
const EVERY_MS = 5000;
/** @type {Record<string, import("../core/states.js").Tone>} */
const TONES = { queued: "warn", running: "info", succeeded: "ok", failed: "bad" };

const isOpen = (/** @type {{state: string}} */ { state }) => state === "queued" || state === "running";

/** Splits `APP`, `APP.SERVICE` or `APP.SERVICE.RUN`. @param {Api.RunHistoryRow} row */
function partsOf({ run }) {
  const [app = "", ...rest] = run.split(".");
  return { app, service: rest[0], name: rest.join(".") || null };
}

/**
 * The runs that a request with this run's name would mean, oldest first. Every deploy of a job starts a run of the same
 * name, so this fails if the name has passed to another run.
 * @param {Api.RunHistoryRow} row
 */
async function runsNamed(row) {
  const { app, name } = partsOf(row);
  /** @type {Api.JobRuns | null} */
  const found = await api.get(path`/v1/apps/${app}/runs`, { query: { name, all: true } }).catch(missing);
  if (found?.runs.some(({ id }) => id === row.serial)) return found.runs;
  throw new Error(
    `Only the result of this run of ${row.run} is left. Its job has been replaced or removed, or has run many times since.`,
  );
}

/** @param {Api.RunHistoryRow} row */
async function cancel(row) {
  const { app, name } = partsOf(row);
  const change = changeId();
  const others = (await runsNamed(row)).filter((run) => isOpen(run) && run.id !== row.serial).map((run) => run.name);
  return formDialog({
    title: `Cancel the run ${row.run}?`,
    body: [
      h("p", null, "Its running tasks stop, and those that wait do not start."),
      others.length > 0 && notice("warn", "This also cancels", listed(others)),
    ],
    confirm: "Cancel the run",
    danger: true,
    submit: async () => {
      /** @type {Api.Changed} */
      const { changed } = await api.post(path`/v1/apps/${app}/cancel`, { change, name });
      return changed ? `Cancelling ${row.run}` : `${row.run} had already ended`;
    },
  });
}

/** @param {Api.RunHistoryRow} row */
async function retry(row) {
  const { app, name } = partsOf(row);
  const change = changeId();

  // The peer prefers the latest run of the name, if that one has failed too.
  const latest = (await runsNamed(row)).at(-1);
  if (latest && latest.id !== row.serial && latest.counts.failed + latest.counts.cancelled > 0)
    throw new Error(`The later run ${latest.name} has not succeeded either. Retry that one first.`);

  return formDialog({
    title: `Retry the run ${row.run}?`,
    body: h("p", null, "Its failed and cancelled tasks run again. Those that have succeeded keep their results."),
    confirm: "Retry",
    submit: async () => {
      /** @type {Api.Retried} */
      const { tasks } = await api.post(path`/v1/apps/${app}/retry`, { change, name });
      return tasks.length ? `Retrying ${count(tasks.length, "task")}` : `${row.run} has no task to run again`;
    },
  });
}

/** @param {Row} row */
function actions(row) {
  const { app, service } = partsOf(row);
  const mayChange = can("deployer") && !row.isSystem;
  return [
    h("a", { class: "button small", href: href(path`/apps/${app}/logs`, { service }) }, "Logs"),
    mayChange && isOpen(row) && action("Cancel", () => cancel(row), { small: true, kind: "danger" }),
    mayChange && ["failed", "cancelled"].includes(row.state) && action("Retry", () => retry(row), { small: true }),
  ];
}

/** @param {string} title @param {"waited_ms" | "duration_ms"} field @returns {import("../core/table.js").Column<Row>} */
function span(title, field) {
  const cell = (/** @type {Api.RunHistoryRow} */ { [field]: ms }) => (ms === null ? "–" : duration(ms));
  return { title, class: "number", sort: (row) => row[field] ?? -1, cell };
}

function runTable() {
  return table({
    key: (/** @type {Row} */ row) => `${row.run} ${row.serial}`,
    search: (row) => [row.run, row.state, row.user, row.reason].join(" "),
    empty: empty("No runs", "Jobs, schedules and `rialto run` appear here."),
    columns: [
      {
        title: "Run",
        sort: (row) => row.run,
        cell: (row) => [
          link(path`/apps/${partsOf(row).app}/tasks`, row.run, { q: row.run }),
          row.reason && detail(plainReason(row.reason)),
        ],
      },
      {
        title: "State",
        sort: (row) => row.state,
        cell: ({ state, queue_position: place }) => [
          badge(state, TONES[state] ?? "muted"),
          place !== null && detail(`number ${place} in the queue`),
        ],
      },
      {
        title: "Succeeded",
        cell: ({ succeeded, failed, tasks }) => [
          `${number(succeeded)} of ${number(tasks)}`,
          failed > 0 && detail(`${number(failed)} failed`),
        ],
      },
      { title: "User", class: "wide", cell: (row) => row.user ?? "–" },
      { title: "Requested", sort: (row) => row.requested_at ?? "", cell: (row) => time(row.requested_at) },
      span("Waited", "waited_ms"),
      span("Took", "duration_ms"),
      { title: "", class: "actions", cell: actions },
    ],
  });
}

/** @type {import("../core/router.js").View} */
export function runs({ root, query, signal }) {
  const before = query.get("before");
  let withSystem = query.has("system");
  const choose = (/** @type {boolean} */ isOn) => {
    withSystem = isOn;
    setQuery({ system: isOn ? 1 : null });
    view.redraw();
  };
  /** @type {(label: string, cursor: string | null) => HTMLElement} */
  const pageLink = (label, cursor) =>
    h("a", { class: "button", href: href("/runs", { before: cursor, system: withSystem ? 1 : null }) }, label);
  const list = runTable();

  const load = async () => {
    /** @type {Api.RunHistory} */
    const found = await api.get("/v1/history/runs", { query: { before }, signal });
    const names = found.runs.map((row) => row.run);
    const isSystemName = await loadSystemNames(names, signal);
    return { ...found, runs: found.runs.map((row) => ({ ...row, isSystem: isSystemName(row.run) })) };
  };
  const render = (/** @type {Awaited<ReturnType<typeof load>>} */ { runs: all, next, gaps }) => {
    const own = all.filter((row) => !row.isSystem);
    const causes = gaps.map(({ machine, reason }) => h("li", null, `${machine}: ${sentence(reason)}`));
    return [
      pageHeader("Runs", {
        subtitle: `The last 30 days in ${session.namespace}`,
        actions: systemSwitch("Builds and drills", all.length - own.length, withSystem, choose),
      }),
      gaps.length > 0 && notice("warn", "Runs may be missing.", h("ul", null, causes)),
      card(null, list(withSystem ? all : own)),
      h("div", { class: "row" }, before && pageLink("Newest runs", null), next && pageLink("Older runs", next)),
    ];
  };
  const view = live(root, signal, load, render, { everyMs: EVERY_MS });
}
