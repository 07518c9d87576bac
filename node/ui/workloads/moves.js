// Moves of volumes: the dialog that starts one, and their progress.

import { api, path } from "../core/api.js";
import { field, formDialog } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { byName, bytes, partOf, sentence } from "../core/format.js";
import { can, session } from "../core/session.js";
import { table } from "../core/table.js";
import { action, badge, meter, time } from "../core/widgets.js";
import { detail, machineLink } from "./tasks.js";

/** @type {Record<string, import("../core/states.js").Tone>} */
const TONES = { done: "ok", failed: "bad", waiting: "warn", stalled: "warn" };
/** The states in which the volumes still belong to their old machine. */
const CANCELLABLE = ["copying", "waiting", "stopping", "verifying", "stalled"];
/** The most moves whose progress is fetched at a time. */
const FOLLOWED_MAX = 4;

/** @param {Api.VolumeMoveRow} move */
export function isActive({ state }) {
  return state !== "done" && state !== "failed";
}

/** The moves of a namespace, newest first. @param {string} namespace @param {AbortSignal} signal */
export async function loadMoves(namespace, signal) {
  const options = { query: { namespace }, signal };
  /** @type {Api.VolumeMoves} */
  const { moves } = await api.get("/v1/volume-moves", options);
  moves.sort((a, b) => byName(b.began_at, a.began_at));
  // Only a move's source knows its progress.
  const followed = moves.filter(({ state }) => state === "copying" || state === "verifying").slice(0, FOLLOWED_MAX);
  /** @type {(move: Api.VolumeMoveRow) => Promise<Api.VolumeMoveRow>} */
  const withProgress = async (move) =>
    followed.includes(move) ? api.get(path`/v1/volume-moves/${move.id}`, options).catch(() => move) : move;
  return Promise.all(moves.map(withProgress));
}

/** @param {Api.VolumeRow} volume */
export function moveButton(volume, namespace = session.namespace) {
  return action("Move", () => moveDialog(volume, namespace), { small: true });
}

/** @param {Api.VolumeRow} volume @param {string} namespace */
async function moveDialog({ id, name, machine }, namespace) {
  /** @type {Api.Machines} */
  const { machines } = await api.get("/v1/machines");
  const targets = machines.filter((one) => one.state === "alive" && one.name !== machine);
  const select = h(
    "select",
    null,
    h("option", { value: "" }, "Any machine that fits"),
    targets.sort((a, b) => byName(a.name, b.name)).map((one) => h("option", { value: one.id }, one.name)),
  );
  const effect = `The data is copied from ${machine} while its tasks run. They then stop for the last changes, and start on the new machine. Volumes that a task mounts together move together.`;
  return formDialog({
    title: `Move the volume ${name}`,
    body: [h("p", null, effect), field("To", select)],
    confirm: "Move",
    submit: async () => {
      /** @type {Api.VolumeMoveRow} */
      const move = await api.post(path`/v1/volumes/${id}/move`, { to: select.value || null }, { query: { namespace } });
      return `Moving ${move.volumes.join(", ")} to ${move.to}`;
    },
  });
}

/** @param {Api.VolumeMoveRow} move */
export function moveState({ state, reason, bytes_done: done, bytes_total: total }) {
  return [
    badge(state, TONES[state] ?? "info"),
    !!total && detail(meter(done ?? 0, total, partOf(done ?? 0, total, bytes))),
    reason && detail(sentence(reason)),
  ];
}

/** @param {Api.VolumeMoveRow} move */
export function cancelButton({ id, state, volumes }, namespace = session.namespace) {
  const cancel = async () => {
    await api.delete(path`/v1/volume-moves/${id}`, { query: { namespace } });
    return `Cancelled the move of ${volumes.join(", ")}`;
  };
  return can("deployer") && CANCELLABLE.includes(state) && action("Cancel move", cancel, { small: true });
}

export function moveTable() {
  return table({
    key: (/** @type {Api.VolumeMoveRow} */ move) => move.id,
    empty: null,
    columns: [
      { title: "Volumes", cell: (move) => h("b", null, move.volumes.join(", ")) },
      { title: "State", cell: moveState },
      { title: "From", class: "wide", cell: (move) => machineLink(move.from) },
      { title: "To", cell: (move) => machineLink(move.to) },
      { title: "Began", class: "wide", cell: (move) => time(move.began_at) },
      { title: "", class: "actions", cell: (move) => cancelButton(move) },
    ],
  });
}
