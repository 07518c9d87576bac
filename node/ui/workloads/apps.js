// The table of apps, for the overview and the list of apps.

import { api, path } from "../core/api.js";
import { h } from "../core/dom.js";
import { listed } from "../core/format.js";
import { ifKnown, side, sidePerRow } from "../core/side.js";
import { table } from "../core/table.js";
import { badge, link, time } from "../core/widgets.js";
import { appBackupState, volumesOf } from "./backups.js";
import { resultLabel, shortRevision } from "./revisions.js";
import { routeAddress } from "./routes.js";
import { detail, portChips, readiness, summarizeApp } from "./tasks.js";

/** @typedef {{app: Api.App} & ReturnType<typeof summarizeApp>} AppRow */

const ROUTES_MAX = 3;

/** @param {Api.App[]} apps @param {Api.TaskRow[]} tasks @param {Api.FailedRun[]} failedRuns @returns {AppRow[]} */
export function appRows(apps, tasks, failedRuns) {
  const byApp = Map.groupBy(tasks, (row) => row.app);
  return apps.map((app) => ({ app, ...summarizeApp(app, byApp.get(app.app) ?? [], failedRuns) }));
}

/** The app's state, with the services that are the cause of a bad one. @param {AppRow} row */
function health({ state, tone, services }) {
  const causes = services.filter((service) => service.state === state).map(({ name }) => name);
  const isWrong = tone === "bad" || tone === "warn";
  return [badge(state, tone), isWrong && services.length > 1 && detail(listed(causes, 3))];
}

/** @param {AppRow} row @param {import("../core/side.js").Detail<Api.RouteRow[]>} routes */
function addresses({ app, services }, routes) {
  const line = (/** @type {Api.RouteRow} */ route) => {
    const isServed = ["ready", "redirect", "sleeping"].includes(route.state);
    const warning = isServed ? route.certificate?.problem && "certificate problem" : route.state;
    return h("div", null, routeAddress(route), warning && [" ", badge(warning, "warn")]);
  };
  const own = (/** @type {Api.RouteRow[]} */ all) => {
    const rows = all.filter((route) => route.app === app.app);
    return [
      rows.slice(0, ROUTES_MAX).map(line),
      rows.length > ROUTES_MAX && detail(`and ${rows.length - ROUTES_MAX} more`),
    ];
  };

  const hasRoutes = services.some(({ spec }) => spec.metadata?.options?.routes?.length);
  const ports = portChips(services.flatMap(({ spec }) => spec.ports ?? []));
  return [hasRoutes && ifKnown(routes, own), ports, !hasRoutes && !ports && h("span", { class: "muted" }, "none")];
}

/** @param {string} app @param {AbortSignal} signal @returns {Promise<Api.Revision | null>} */
async function loadRelease(app, signal) {
  /** @type {Api.TypedHistory} */
  const { revisions } = await api.get(path`/v1/apps/${app}/history`, { query: { masked: true }, signal });
  return revisions.findLast(({ kind }) => kind === "deploy" || kind === "rollback") ?? null;
}

/** @param {string} app @param {Api.Revision | null} release */
function releaseState(app, release) {
  if (!release) return time(null);

  const { revision, at, author, result } = release;
  return [
    time(at),
    result && result.state !== "succeeded" && [" ", badge(...resultLabel(result))],
    detail([link(path`/apps/${app}/history`, h("code", null, shortRevision(revision)), { revision }), ` by ${author}`]),
  ];
}

/**
 * Returns the function that renders the table. The routes, releases and backups arrive by themselves.
 * @param {AbortSignal} signal
 * @param {{empty: import("../core/dom.js").Child, hasFilter?: boolean}} options
 * @returns {(rows: AppRow[]) => HTMLElement}
 */
export function appTable(signal, { empty, hasFilter }) {
  /** @type {AppRow[]} */
  let shown = [];
  const redraw = () => list(shown);

  /** @type {(signal: AbortSignal) => Promise<Api.RouteRow[]>} */
  const loadRoutes = async (signal) => (await api.get("/v1/routes", { query: { here: true }, signal })).routes;
  /** @type {(signal: AbortSignal) => Promise<Api.VolumeDetails[]>} */
  const loadVolumes = async (signal) => (await api.get("/v1/volumes", { signal })).volumes;
  const routes = side(signal, loadRoutes, redraw);
  const volumes = side(signal, loadVolumes, redraw);
  const release = sidePerRow(signal, loadRelease, redraw, (last) => last?.result?.state !== "open");

  const words = (/** @type {AppRow} */ { app, state, services }) =>
    [app.app, state, ...services.flatMap(({ name, spec }) => [name, spec.image])].join(" ");
  /** @type {(rows: AppRow[]) => HTMLElement} */
  const list = table({
    key: (row) => row.app.app,
    search: hasFilter ? words : undefined,
    empty,
    columns: [
      {
        title: "App",
        sort: (row) => row.app.app,
        cell: ({ app, services }) => [
          link(path`/apps/${app.app}`, app.app),
          detail(
            app.spec.single_run
              ? "single run"
              : listed(
                  services.map(({ name }) => name),
                  4,
                ),
          ),
          app.conflicts.length > 0 && detail(h("span", { class: "warn toned" }, "conflicting changes")),
        ],
      },
      { title: "State", sort: (row) => row.state, cell: health },
      { title: "Tasks", sort: (row) => row.wanted, cell: readiness },
      { title: "Addresses", class: "addresses", cell: (row) => addresses(row, routes()) },
      {
        title: "Last release",
        cell: ({ app }) => ifKnown(release(app.app, JSON.stringify(app.spec)), (last) => releaseState(app.app, last)),
      },
      { title: "Last backup", cell: ({ app }) => ifKnown(volumes(), (all) => appBackupState(volumesOf(app.app, all))) },
    ],
  });

  return (rows) => {
    shown = rows;
    return redraw();
  };
}
