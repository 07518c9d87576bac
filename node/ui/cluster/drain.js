// The effects of a machine's drain, and the volumes that keep tasks on the machine.

import { api, path } from "../core/api.js";
import { formDialog } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { live } from "../core/live.js";
import { session } from "../core/session.js";
import { notice, prose } from "../core/states.js";
import { cancelButton, isActive, loadMoves, moveButton, moveState } from "../workloads/moves.js";
import { detail } from "../workloads/tasks.js";

/** @typedef {{namespace: string, volume: Api.VolumeRow, move?: Api.VolumeMoveRow}} Stored */

const EVERY_MS = 2000;

/** @param {string} machine @param {string} namespace @param {AbortSignal} signal @returns {Promise<Stored[]>} */
async function storedOn(machine, namespace, signal) {
  /** @type {Api.Volumes} */
  const { volumes } = await api.get("/v1/volumes", { query: { namespace }, signal });
  const here = volumes.filter((volume) => volume.machine === machine && volume.state === "here");
  const moves = here.length ? await loadMoves(namespace, signal) : [];
  const moveOf = (/** @type {string} */ name) =>
    moves.find((one) => one.from === machine && one.volumes.includes(name));
  return here.map((volume) => ({ namespace, volume, move: moveOf(volume.name) }));
}

/** @param {Stored} stored */
function volumeItem({ namespace, volume, move }) {
  const isMoving = move && isActive(move);
  const where = isMoving ? `in ${namespace}, moving to ${move.to}` : `in ${namespace}`;
  return h(
    "li",
    { key: volume.id },
    h("div", null, h("b", null, volume.name), detail(where), move && move.state !== "done" && moveState(move)),
    isMoving ? cancelButton(move, namespace) : moveButton(volume, namespace),
  );
}

/** Returns an element that follows a drain, or predicts it. @param {Api.MachineRow} machine @param {AbortSignal} signal */
export function drainEffects({ id, name }, signal) {
  const root = h("div", { class: "stack" });
  let namespaces = session.namespaces;
  const load = async () => {
    /** @type {Promise<Api.DrainReport>} */
    const report = api.get(path`/v1/machines/${id}/drain`, { signal });
    const found = Promise.all(namespaces.map((namespace) => storedOn(name, namespace, signal)));
    const [effects, lists] = await Promise.all([report, found]);
    // A cluster may have many namespaces, so only those with volumes here are read again.
    namespaces = namespaces.filter((_, index) => lists[index]?.length);
    return { ...effects, stored: lists.flat() };
  };
  /** @param {Awaited<ReturnType<typeof load>>} effects */
  const render = ({ draining, moving, warnings, obstacles, remaining, stored }) => {
    const handover = moving ? `, and hands over ${moving} of its tasks to other machines` : "";
    const progress = remaining.length
      ? `The drain waits: ${remaining.join("; ")}.`
      : "The drain has nothing to wait for.";
    const forecast = `The machine stops accepting tasks${handover}. You can end the drain at any time.`;
    return [
      h("p", null, prose(draining ? progress : forecast)),
      warnings.map((warning) => notice("warn", "Warning:", prose(warning))),
      obstacles.map((obstacle) => notice("warn", "The drain cannot end:", prose(obstacle))),
      stored.length > 0 && [
        h("h3", null, `Volumes on ${name}`),
        h("ul", { class: "stored", "aria-label": "Volumes" }, stored.map(volumeItem)),
      ],
    ];
  };
  live(root, signal, load, render, { everyMs: EVERY_MS });
  return root;
}

/** @param {Api.MachineRow} machine */
export async function drainDialog(machine) {
  const route = path`/v1/machines/${machine.id}/drain`;
  /** @type {Api.DrainReport} */
  const { warnings, obstacles } = await api.get(route);
  const closed = new AbortController();
  await formDialog({
    title: `Drain ${machine.name}`,
    body: drainEffects(machine, closed.signal),
    danger: warnings.length + obstacles.length > 0,
    confirm: "Drain",
    submit: () => api.post(route),
  });
  closed.abort();
}

/** @param {Api.MachineRow} machine */
export function forceDrainDialog({ id, name }) {
  return formDialog({
    title: `Force the drain of ${name}?`,
    body: h("p", null, "Tasks that work then stop even if their replacements fail, which can take a service down."),
    danger: true,
    confirm: "Force",
    submit: async () => {
      await api.post(path`/v1/machines/${id}/drain`, undefined, { query: { force: true } });
      return `Forcing the drain of ${name}`;
    },
  });
}
