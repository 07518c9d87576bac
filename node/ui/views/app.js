// One app: its heading, its rollouts and the selected tab.

import { api, path } from "../core/api.js";
import { h } from "../core/dom.js";
import { count } from "../core/format.js";
import { live } from "../core/live.js";
import { href, navigate } from "../core/router.js";
import { empty, notice } from "../core/states.js";
import { badge, card, link, pageHeader, tabs } from "../core/widgets.js";
import { appActions } from "../app/actions.js";
import { eventsTab } from "../app/events.js";
import { findingsBadge } from "../app/findings.js";
import { historyTab } from "../app/history.js";
import { overview } from "../app/overview.js";
import { rolloutCards } from "../app/rollouts.js";
import { explain } from "../workloads/explain.js";
import { logCard } from "../workloads/logs.js";
import { current, missing, summarizeApp, taskTable } from "../workloads/tasks.js";
import { usageCharts } from "../workloads/usage.js";

/**
 * @typedef {object} AppData
 * @property {Api.App} app
 * @property {Api.TaskRow[]} tasks
 * @property {Api.RolloutRow[]} rollouts
 * @property {ReturnType<typeof summarizeApp>} summary
 * @property {Api.Explanation | Error | null} explanation
 * @property {string[]} spare The names of the spare tasks.
 * @property {Record<string, number[]>} nextRuns
 * @property {Api.RouteRow[]} routes
 * @property {Api.FindingRow[]} findings
 * @property {Api.VolumeDetails[]} volumes
 */

const TABS = ["Overview", "Tasks", "Logs", "Resources", "Events", "History"];

/** @param {string} name @param {boolean} isOverview @param {AbortSignal} signal @returns {Promise<AppData | null>} */
async function load(name, isOverview, signal) {
  const get = (/** @type {string} */ part) => api.get(path`/v1/apps/${name}` + part, { signal }).catch(missing);
  /** @type {[Api.App | null, Api.Rollouts | null, Api.CountedTasks]} */
  const [app, rollouts, { tasks, spare = [] }] = await Promise.all([
    get(""),
    get("/rollout"),
    api.get("/v1/tasks", { query: { app: name }, signal }),
  ]);
  if (!app) return null;
  const hasSchedules = Object.values(app.spec.services ?? {}).some((service) => service.schedule);
  const hasRoutes = Object.values(app.spec.services ?? {}).some((service) => service.metadata?.options?.routes?.length);
  const hasVolumes = Object.values(app.spec.services ?? {}).some(
    (service) => service.container?.mounts?.volumes?.length,
  );
  const [explanation, schedules, list, checked, stored] = await Promise.all([
    isOverview ? explain(name, tasks, signal) : null,
    hasSchedules ? get("/schedules") : null,
    isOverview && hasRoutes ? api.get("/v1/routes", { query: { here: true }, signal }) : null,
    app.spec.single_run ? null : api.get("/v1/findings", { query: { app: name }, signal }).catch(missing),
    isOverview && hasVolumes ? api.get("/v1/volumes", { signal }) : null,
  ]);
  const summary = summarizeApp(app, tasks, schedules?.failed_runs);
  const routes = /** @type {Api.RouteRow[]} */ (list?.routes ?? []).filter((row) => row.app === name);
  const nextRuns = schedules?.next ?? {};
  return {
    app,
    tasks,
    spare,
    rollouts: rollouts?.rollouts ?? [],
    summary,
    explanation,
    nextRuns,
    routes,
    findings: checked?.findings ?? [],
    volumes: stored?.volumes ?? [],
  };
}

/** @type {import("../core/router.js").View} */
export function app({ root, params, query, signal }) {
  const name = params["app"] ?? "";
  const tab = TABS.find((title) => title.toLowerCase() === params["tab"]) ?? "Overview";
  const url = (/** @type {string} */ title) => path`/apps/${name}/${title.toLowerCase()}`.replace(/\/overview$/, "");
  const [top, bottom] = [h("div", { class: "stack" }), h("div", { class: "stack" })];
  root.append(top, bottom);
  const showOverview = overview(name);
  const tasks = taskTable(empty("This app has no tasks", "Scale a service up, or wait for its next scheduled run."));
  const parent = /** @type {[string, string]} */ (["Apps", "/apps"]);

  /** @param {AppData | null} data */
  const render = (data) => {
    bottom.hidden = !data && tab !== "History";
    if (!data) {
      const next = "It was removed, or it is in another namespace. A removed app can be restored from its history.";
      const absent = empty(`There is no app ${name}`, next, link(url("History"), "Open the history"));
      return [pageHeader(name, { parent, status: badge("absent") }), bottom.hidden && card(null, absent)];
    }
    const { app, summary } = data;
    if (tab === "Logs" && !bottom.firstChild) bottom.append(logs(app, query, signal));
    const warning = findingsBadge(data.findings);
    const subtitle = [
      count(summary.services.length, "service"),
      `${summary.ready} of ${count(summary.wanted, "task")} ready`,
    ];
    return [
      pageHeader(name, {
        parent,
        status: [badge(summary.state, warning && summary.tone === "ok" ? "muted" : summary.tone), warning],
        subtitle: subtitle.join(" · "),
        actions: appActions(app),
      }),
      !!app.conflicts?.length &&
        tab !== "History" &&
        notice("warn", "Concurrent changes conflict.", link(url("History"), "See the discarded values")),
      tabs(TABS.map((title) => [title, href(url(title)), title === tab])),
      rolloutCards(data),
      tab === "Overview" && showOverview(data),
      tab === "Tasks" && card(null, tasks(current(data.tasks), data.spare)),
    ];
  };

  const loadOrRedirect = async () => {
    const data = await load(name, tab === "Overview", signal);
    // Tasks name their framework as they name their app.
    /** @type {Api.Frameworks | null} */
    const open = data ? null : await api.get("/v1/frameworks", { signal });
    if (open?.frameworks.some((framework) => framework.name === name)) {
      history.replaceState(null, "", href(path`/frameworks/${name}`));
      navigate(location.pathname + location.search);
    }
    return data;
  };
  live(top, signal, loadOrRedirect, render);
  if (tab === "Resources") bottom.append(usageCharts({ app: name }, signal));
  if (tab === "Events") eventsTab(bottom, name, signal);
  if (tab === "History") historyTab(bottom, name, query, signal);
}

/** @param {Api.App} app @param {URLSearchParams} query @param {AbortSignal} signal */
function logs({ app, spec }, query, signal) {
  const service = query.get("service");
  const onchange = () => navigate(href(path`/apps/${app}/logs`, { service: picker.value }));
  const picker = h(
    "select",
    { "aria-label": "Service", onchange },
    h("option", { value: "" }, "All services"),
    Object.keys(spec.services ?? {}).map((name) => h("option", { selected: name === service }, name)),
  );
  return logCard(service ? `${app}.${service}` : app, query, signal, picker);
}
