// The volumes of a namespace, and their moves.

import { api, path } from "../core/api.js";
import { dialog, formDialog } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { bytes, count } from "../core/format.js";
import { live } from "../core/live.js";
import { can, session } from "../core/session.js";
import { empty } from "../core/states.js";
import { table } from "../core/table.js";
import { action, card, facts, pageHeader } from "../core/widgets.js";
import { backupLink, backupState } from "../workloads/backups.js";
import { copyList, scrubButton, volumeState } from "../workloads/copies.js";
import { isActive, loadMoves, moveButton, moveTable } from "../workloads/moves.js";
import { confirmRemoval } from "../workloads/remove.js";
import { snapshotState, snapshotsButton } from "../workloads/snapshots.js";
import { machineLink } from "../workloads/tasks.js";
import { serviceLinks } from "../workloads/users.js";

/** Measuring reads the whole volume, so it happens only on request. @param {Api.VolumeRow} volume */
async function inspect({ id }) {
  /** @type {Api.VolumeRow} */
  const row = await api.get(path`/v1/volumes/${id}`);
  const size = typeof row.bytes === "number" && `${bytes(row.bytes)} in ${count(row.files ?? 0, "file")}`;
  dialog(
    row.name,
    facts([
      ["Size", size || "unknown; its machine did not measure it in time"],
      ["Machine", row.machine],
      ["Created", new Date(row.made_at).toLocaleString()],
      ["Directory", row.path && h("code", null, row.path)],
      ["ID", h("code", null, row.id)],
    ]),
  );
}

/** @param {Api.VolumeRow} volume */
function release({ name }) {
  return formDialog({
    title: `Release the volume ${name}?`,
    body: h("p", null, "Its tasks stop waiting for its data, and start with an empty volume."),
    confirm: "Release",
    danger: true,
    submit: async () => {
      await api.post(path`/v1/volumes/${name}/release`);
      return `Released the volume ${name}`;
    },
  });
}

/** @param {Api.VolumeDetails} volume */
function remove({ name, id, machine, mirror }) {
  const machines = mirror?.copies.map((copy) => copy.machine).join(", ") ?? machine;
  return confirmRemoval({
    kind: "volume",
    name,
    id,
    effect: `This deletes its data from ${machines}. It cannot be undone.`,
    remove: (force) => api.delete(path`/v1/volumes/${id}`, { query: { force } }),
  });
}

/** @type {import("../core/router.js").View} */
export function volumes({ root, signal }) {
  /** @type {Set<string>} */
  let moving = new Set();
  const actions = (/** @type {Api.VolumeDetails} */ row) =>
    ["down", "missing", "awaited"].includes(row.state)
      ? can("deployer") && action("Release", () => release(row), { small: true })
      : row.state !== "gone" && [
          can("deployer") && row.state === "here" && !moving.has(row.name) && moveButton(row),
          can("deployer") && row.mirror && scrubButton(row),
          snapshotsButton(row),
          can("deployer") && row.backup && backupLink(row),
          action("Measure", () => inspect(row), { small: true }),
          can("deployer") &&
            action("", () => remove(row), { small: true, kind: "danger", icon: "trash", title: `Remove ${row.name}` }),
        ];
  const list = table({
    key: (/** @type {Api.VolumeDetails} */ row) => `${row.name} ${row.id}`,
    search: (row) => [row.name, row.machine, ...row.services].join(" "),
    empty: empty("No volumes", "A volume is created when a service that names it under `volumes` first starts."),
    columns: [
      { title: "Volume", sort: (row) => row.name, cell: (row) => h("b", null, row.name) },
      {
        title: "State",
        sort: (row) => row.mirror?.state ?? row.state,
        cell: volumeState,
      },
      {
        title: "Machine",
        sort: (row) => row.machine,
        cell: (row) => (row.mirror ? copyList(row.mirror) : machineLink(row.machine)),
      },
      { title: "Snapshots", class: "wide", cell: snapshotState },
      { title: "Backup", cell: (row) => backupState(row.backup) },
      { title: "Used by", class: "wide", cell: (row) => serviceLinks(row.services) },
      { title: "", class: "actions", cell: actions },
    ],
  });
  const moveList = moveTable();
  /** @type {() => Promise<[Api.Volumes, Api.VolumeMoveRow[]]>} */
  const load = () => Promise.all([api.get("/v1/volumes", { signal }), loadMoves(session.namespace, signal)]);
  live(root, signal, load, ([{ volumes: rows }, moves]) => {
    moving = new Set(moves.filter(isActive).flatMap((move) => move.volumes));
    const subtitle = `${count(rows.length, "volume")} in ${session.namespace}`;
    return [
      pageHeader("Volumes", { subtitle }),
      card(null, list(rows)),
      moves.length > 0 && card("Moves", moveList(moves)),
    ];
  });
}
