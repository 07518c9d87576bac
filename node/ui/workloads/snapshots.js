// The snapshots of a volume: their cell in the list, and the dialog that takes, restores and deletes them.

import { ApiError, api, path, stream } from "../core/api.js";
import { dialog, field, formDialog } from "../core/dialog.js";
import { h, update } from "../core/dom.js";
import { bytes, count, partOf, sentence } from "../core/format.js";
import { can } from "../core/session.js";
import { empty } from "../core/states.js";
import { table } from "../core/table.js";
import { action, badge, meter, time } from "../core/widgets.js";
import { detail } from "./tasks.js";

/** @param {Api.VolumeDetails} volume */
export function snapshotState({ snapshots }) {
  if (!snapshots) return null;
  return [
    snapshots.count > 0 && [count(snapshots.count, "snapshot"), detail(bytes(snapshots.bytes))],
    snapshots.failure && [badge("failed", "bad"), detail(sentence(snapshots.failure))],
  ];
}

/** @param {Api.VolumeDetails} volume */
export function snapshotsButton(volume) {
  return action("Snapshots", () => showSnapshots(volume), { small: true });
}

/**
 * Shows the progress of a snapshot or a restore in `status`, and returns its last line.
 * @param {string} route @param {unknown} body @param {HTMLElement} status @returns {Promise<any>}
 */
async function follow(route, body, status) {
  try {
    for await (const line of stream(route, { method: "POST", body })) {
      if (line.failed) throw new ApiError(200, line.failed);
      if (line.snapshot || line.restored) return line;
      const { done, total } = line.progress ?? {};
      update(status, line.note ? sentence(line.note) : meter(done, total, partOf(done, total, bytes)));
    }
  } finally {
    update(status, null);
  }
  throw new ApiError(0, { code: "unreachable", message: "The connection to the volume's machine was lost" });
}

/** @param {Api.SnapshotRow} snapshot @param {string} volumeId */
function restore({ id, volume }, volumeId) {
  const name = h("input", { value: volume, required: true });
  const status = h("div", { role: "status" });
  const help = "An existing volume loses its current contents, and no task may use it. A new name creates a volume.";
  return formDialog({
    title: `Restore the snapshot ${id}`,
    body: [field("Into the volume", name, help), status],
    confirm: "Restore",
    danger: true,
    submit: async () => {
      const body = { from: id, from_volume: volumeId };
      const { restored } = await follow(path`/v1/volumes/${name.value}/restore`, body, status);
      return `Restored the volume ${name.value} on ${restored.machine}`;
    },
  });
}

/** @param {Api.VolumeDetails} volume */
async function showSnapshots({ id: volume, name, state }) {
  const route = path`/v1/volumes/${volume}/snapshots`;
  /** @type {Api.SnapshotList} */
  let { snapshots } = await api.get(route);
  const [content, status] = [h("div"), h("div", { role: "status" })];
  // The peer may hear of a change later than the browser, so the list is edited here.
  const show = (/** @type {Api.SnapshotRow[]} */ rows) => {
    snapshots = rows;
    update(content, list(rows.toReversed()));
  };
  const take = async () => {
    const { snapshot } = await follow(route, undefined, status);
    show([...snapshots, snapshot]);
    return `Took the snapshot ${snapshot.id}`;
  };
  const remove = (/** @type {Api.SnapshotRow} */ { id }) =>
    formDialog({
      title: `Delete the snapshot ${id}?`,
      body: h("p", null, "This cannot be undone."),
      confirm: "Delete",
      danger: true,
      submit: async () => {
        await api.delete(path`/v1/volumes/${volume}/snapshots/${id}`);
        show(snapshots.filter((row) => row.id !== id));
        return `Deleted the snapshot ${id}`;
      },
    });
  const list = table({
    key: (/** @type {Api.SnapshotRow} */ row) => row.id,
    empty: empty("No snapshots", "Take one, or schedule them with `x-rialto.snapshots`."),
    columns: [
      { title: "Snapshot", cell: (row) => h("code", null, row.id) },
      { title: "Taken", cell: (row) => [time(row.taken_at), detail(`by ${row.origin}`)] },
      { title: "Space", cell: (row) => bytes(row.bytes) },
      {
        title: "",
        class: "actions",
        cell: (row) =>
          can("deployer") && [
            action("Restore", () => restore(row, volume), { small: true }),
            action("", () => remove(row), { small: true, kind: "danger", icon: "trash", title: `Delete ${row.id}` }),
          ],
      },
    ],
  });
  show(snapshots);
  const footer = can("deployer") && state === "here" && h("footer", null, action("Take a snapshot", take));
  dialog(`Snapshots of ${name}`, [content, status, footer], { wide: true });
}
