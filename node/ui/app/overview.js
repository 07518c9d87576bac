// The services of an app, their findings, their volumes, their routes, their dependencies and their schedules.

import { path } from "../core/api.js";
import { h } from "../core/dom.js";
import { can } from "../core/session.js";
import { table } from "../core/table.js";
import { badge, card, link, time } from "../core/widgets.js";
import { amounts } from "../workloads/amounts.js";
import { explanationCard } from "../workloads/explain.js";
import { routeColumns, routeKey } from "../workloads/routes.js";
import { cells, current, detail, portChips, readiness, taskBadge } from "../workloads/tasks.js";
import { serviceActions, settingActions } from "./actions.js";
import { findingsCard } from "./findings.js";
import { dependencyGraph } from "./graph.js";
import { volumesCard } from "./volumes.js";

/** @typedef {import("../views/app.js").AppData} AppData */
/** @typedef {AppData["summary"]["services"][number]} Service */
/** @typedef {{name: string, schedule: Api.Schedule, next: number[], runs: Api.TaskRow[]}} Scheduled */

const RUNS_MAX = 12;

/** The traits of a service that its numbers do not show. @param {Api.ServiceSpec} spec */
function traits({ mode, autoscale, gang, singleton, container }) {
  const scaling = autoscale && `autoscaled ${autoscale.min}–${autoscale.max}`;
  const all = [mode === "global" && "on every machine", scaling, gang && "gang", singleton === "strict" && "singleton"];
  const { tier, restart_together } = container?.network?.task ?? {};
  return [...all, restart_together && "restarts together", tier === "spare" && "spare"].filter(Boolean).join(", ");
}

/** @param {Api.ServiceSpec} spec */
function resources({ reservations, limits }) {
  const [least, most] = [amounts(reservations), amounts(limits)];
  return [least, most && `up to ${most}`].filter(Boolean).join("; ");
}

/** Returns the function that renders the tab. @param {string} app @returns {(data: AppData) => import("../core/dom.js").Child} */
export function overview(app) {
  const services = table({
    key: (/** @type {Service} */ row) => row.name,
    empty: null,
    columns: [
      {
        title: "Service",
        cell: ({ name, spec }) => [
          link(path`/apps/${app}/tasks`, name, { q: `${app}.${name}.` }),
          detail(traits(spec)),
        ],
      },
      {
        title: "State",
        cell: ({ state, tone, failedRun }) => [
          badge(state, tone),
          failedRun && detail(`last run: ${failedRun.reason}`),
        ],
      },
      { title: "Tasks", cell: readiness },
      {
        title: "Image",
        class: "wide",
        cell: ({ spec }) => h("span", { class: "mono", title: spec.image_digest }, spec.image),
      },
      { title: "Ports", class: "wide", cell: ({ spec }) => portChips(spec.ports ?? []) },
      {
        title: "Resources",
        class: "wide",
        cell: ({ spec }) => h("span", { class: "muted" }, resources(spec)),
      },
      can("deployer") && { title: "", class: "actions", cell: ({ name, spec }) => serviceActions(app, name, spec) },
    ],
  });
  const schedules = table({
    key: (/** @type {Scheduled} */ row) => row.name,
    empty: null,
    columns: [
      { title: "Service", cell: ({ name }) => link(path`/apps/${app}/logs`, name, { service: name }) },
      {
        title: "Schedule",
        cell: ({ schedule }) => [h("code", null, schedule.cron), detail(schedule.time_zone || "UTC")],
      },
      {
        title: "Next run",
        cell: ({ next: [first] }) => [time(first), first && detail(new Date(first).toLocaleString())],
      },
      {
        title: "Last run",
        cell: ({ runs }) => runs.slice(-1).map((run) => [taskBadge(run), detail(time(run.started_at))]),
      },
      { title: "Recent runs", class: "wide", cell: ({ runs }) => cells(runs.slice(-RUNS_MAX)) },
    ],
  });
  const routeTable = table({ key: routeKey, empty: null, columns: routeColumns });
  const showVolumes = volumesCard(app);
  return ({ app: deployed, summary, tasks, explanation, nextRuns, routes, findings, volumes }) => {
    const started = (/** @type {Api.TaskRow} */ row) => (row.accepted_at ? Date.parse(row.accepted_at) : Date.now());
    const scheduled = summary.services.flatMap(({ name, spec: { schedule, replicas } }) => {
      if (!schedule) return [];
      const runs = current(tasks.filter((row) => row.service === name)).sort((a, b) => started(a) - started(b));
      return { name, schedule, next: (replicas && nextRuns[name]) || [], runs };
    });
    const graph = dependencyGraph(app, summary.services);
    return [
      card("Services", services(summary.services)),
      settingActions(deployed),
      !deployed.spec.single_run && findingsCard(findings, deployed),
      showVolumes(volumes),
      routes.length > 0 && card("Routes", routeTable(routes)),
      explanationCard(explanation),
      graph && card("Dependencies", graph),
      scheduled.length > 0 && card("Schedules", schedules(scheduled)),
    ];
  };
}
