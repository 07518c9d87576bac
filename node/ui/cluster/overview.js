// Follows GET /v1/overview, which supplies every picture of the cluster.

import { ApiError, path, stream } from "../core/api.js";
import { byName } from "../core/format.js";
import { RETRY_MS, pause, presenter } from "../core/live.js";
import { href } from "../core/router.js";

/** The peer sends a line every few seconds. After this silence, the connection counts as lost. */
const SILENCE_MS = 12_000;

/**
 * @typedef {object} Task
 * @property {string} id Its name, after `NAMESPACE/` outside the default namespace.
 * @property {string} name
 * @property {string} app The app's name, with the namespace as in `id`.
 * @property {string} namespace
 * @property {string} state
 */
/**
 * A machine is replaced when it changes, so its identity tells whether it must be drawn again.
 * @typedef {object} Machine
 * @property {string} id
 * @property {string} name
 * @property {string} state
 * @property {number[]} [cpu] The allocated amount and the capacity.
 * @property {number[]} [memory] The same, in MiB.
 * @property {Task[]} tasks
 * @property {string} [site] It is absent for the site `default`.
 * @property {import("./paths.js").Path} [path] The path from the peer that serves the page.
 */
/** @typedef {{machines: Machine[], self: Machine | undefined, pending: Record<string, number>, warnings: string[]}} Cluster */
/** @typedef {Omit<Machine, "id" | "tasks"> & {tasks: Record<string, string[]>}} MachineLine */

/** @param {string} id @param {string} state @returns {Task} */
export function task(id, state) {
  const slash = id.indexOf("/");
  const namespace = slash < 0 ? "default" : id.slice(0, slash);
  return { id, name: id.slice(slash + 1), app: id.slice(0, id.indexOf(".")), namespace, state };
}

/** @param {Task} task */
export function taskUrl({ name, namespace }) {
  return href(path`/tasks/${name}`, { namespace });
}

/**
 * Returns a function that gives the name by which to refer to a machine: its own, or its ID if another machine shares it.
 * @param {Array<{name: string}>} machines
 */
export function references(machines) {
  const seen = new Set();
  const shared = new Set(machines.map(({ name }) => name).filter((name) => seen.has(name) || !seen.add(name)));
  return (/** @type {{id: string, name: string}} */ { id, name }) => (shared.has(name) ? id.slice(0, 12) : name);
}

/** Whether this peer cannot see the machine. @param {{state: string}} machine */
export function isUnseen({ state }) {
  return state === "down" || state === "suspect";
}

/** @param {string} id @param {MachineLine} line @returns {Machine} */
function machine(id, line) {
  const tasks = Object.entries(line.tasks).flatMap(([state, ids]) => ids.map((one) => task(one, state)));
  return { ...line, id, tasks };
}

/**
 * Like `live`, with the cluster as the data. It covers all of the user's namespaces. A hidden tab has no stream.
 * @param {Element} root
 * @param {AbortSignal} signal
 * @param {(cluster: Cluster) => import("../core/dom.js").Child} render
 */
export function followCluster(root, signal, render) {
  const { show, fail, redraw } = presenter(root, render);
  const follow = async () => {
    const silence = new AbortController();
    const watch = () => setTimeout(() => silence.abort(), SILENCE_MS);
    let timer = watch();
    /** @type {Map<string, Machine>} */
    const known = new Map();
    try {
      const options = { query: { follow: true, namespace: null }, signal: AbortSignal.any([signal, silence.signal]) };
      for await (const line of stream("/v1/overview", options)) {
        if (line.failed || document.hidden) return;
        clearTimeout(timer);
        timer = watch();
        for (const [id, one] of Object.entries(line.machines)) known.set(id, machine(id, one));
        for (const id of line.removed ?? []) known.delete(id);
        const machines = [...known.values()].sort((a, b) => byName(a.name, b.name));
        show({ machines, self: known.get(line.this ?? ""), pending: line.pending, warnings: line.warnings });
      }
    } finally {
      clearTimeout(timer);
    }
  };
  const run = async () => {
    while (!signal.aborted) {
      await follow().catch((error) => {
        if (!signal.aborted)
          fail(error instanceof ApiError ? error : new ApiError(0, { message: "The peer does not respond" }));
      });
      await pause(RETRY_MS, signal);
    }
  };
  void run();
  return { redraw };
}
