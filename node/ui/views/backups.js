// The backups of a namespace's apps and volumes, their drills, and the backup of the cluster.

import { backUp, drill, restore } from "../app/volumes.js";
import { backupCard } from "../cluster/backup.js";
import { api, path } from "../core/api.js";
import { h } from "../core/dom.js";
import { byName, sentence } from "../core/format.js";
import { live } from "../core/live.js";
import { can, session } from "../core/session.js";
import { ifKnown, side } from "../core/side.js";
import { empty } from "../core/states.js";
import { table } from "../core/table.js";
import { action, badge, card, link, pageHeader, time } from "../core/widgets.js";
import { appBackupState, backupState, volumesOf } from "../workloads/backups.js";
import { isDeployed, systemNamesAmong } from "../workloads/system.js";
import { detail } from "../workloads/tasks.js";

/** @typedef {{app: string, volumes: Api.VolumeDetails[]}} Row */

const EVERY_MS = 3000;

/** @param {Api.DrillStatus | undefined} status */
function drillState(status) {
  if (!status) return h("span", { class: "muted" }, "never");

  const { restored_at: passedAt, failed_at: failedAt, running_on: machine, error } = status;
  const passed = passedAt ? [badge("passed", "ok"), " ", time(passedAt)] : "none yet";
  return [
    failedAt ? [badge("failed"), " ", time(failedAt), error && detail(sentence(error))] : passed,
    machine && detail(`running on ${machine}`),
  ];
}

/** @param {Row} row */
function actions({ app, volumes }) {
  return (
    volumes.some((volume) => volume.backup) && [
      action("Back up", () => backUp(app), { small: true }),
      action("Drill", () => drill(app), { small: true }),
      action("Restore", () => restore(app), { small: true, kind: "danger" }),
    ]
  );
}

function volumeTable() {
  return table({
    key: (/** @type {Api.VolumeDetails} */ row) => row.id,
    empty: null,
    columns: [
      { title: "Volume", sort: (row) => row.name, cell: ({ name }) => link("/volumes", name, { q: name }) },
      { title: "Last backup", cell: ({ backup }) => (backup ? backupState(backup) : badge("not scheduled", "warn")) },
      { title: "Next backup", cell: ({ backup }) => backup && time(backup.next_at) },
      { title: "Repository checked", class: "wide", cell: ({ backup }) => backup && time(backup.checked_at) },
      { title: "Repository", cell: ({ backup }) => backup && h("span", { class: "mono" }, backup.repository) },
    ],
  });
}

/** @type {import("../core/router.js").View} */
export function backups({ root, signal }) {
  const lists = h("div", { class: "stack" });
  const subtitle = `The apps and volumes in ${session.namespace}. A drill proves a backup by restoring an isolated copy.`;
  root.append(pageHeader("Backups", { subtitle }), lists);
  if (can("cluster")) root.append(backupCard(signal));

  /** @type {(signal: AbortSignal) => Promise<Api.Status>} */
  const loadStatus = (signal) => api.get("/v1/status", { signal });
  const status = side(signal, loadStatus, () => view.redraw());
  const lastDrill = (/** @type {Row} */ { app }) =>
    ifKnown(status(), ({ drills }) =>
      drillState(drills?.find((one) => one.app === app && one.namespace === session.namespace)),
    );
  const appList = table({
    key: (/** @type {Row} */ row) => row.app,
    empty: empty("No app has a volume", "Only volumes hold data that needs a backup."),
    columns: [
      { title: "App", sort: (row) => row.app, cell: ({ app }) => link(path`/apps/${app}`, app) },
      { title: "Last backup", cell: (row) => appBackupState(row.volumes) },
      { title: "Last drill", cell: lastDrill },
      can("deployer") && { title: "", class: "actions", cell: actions },
    ],
  });
  const volumeList = volumeTable();

  /** @type {() => Promise<[Api.Apps, Api.Volumes]>} */
  const load = () =>
    Promise.all([api.get("/v1/apps", { query: { cached: true }, signal }), api.get("/v1/volumes", { signal })]);
  const render = (/** @type {[Api.Apps, Api.Volumes]} */ [{ apps }, { volumes: all }]) => {
    const isSystemName = systemNamesAmong(apps);
    const volumes = all.filter(({ name, state }) => state !== "given up" && !isSystemName(name.split("/")[0] ?? ""));
    const rows = apps.filter(isDeployed).map(({ app }) => ({ app, volumes: volumesOf(app, volumes) }));
    const withData = rows.filter((row) => row.volumes.length).sort((a, b) => byName(a.app, b.app));
    return [card("Apps", appList(withData)), volumes.length > 0 && card("Volumes", volumeList(volumes))];
  };
  const view = live(lists, signal, load, render, { everyMs: EVERY_MS });
}
