// Loads the details of a view apart from its main data, so that a slow or failing request affects only its own cells.

import { h } from "./dom.js";
import { pause } from "./live.js";

/**
 * A detail's value, the error of its last request, or `undefined` until the first one has ended.
 * @template T
 * @typedef {T | Error | undefined} Detail
 */

/** A browser opens only six connections to a peer, so a detail must not hold one for long. */
const TIMEOUT_MS = 15_000;
/** The pause between two rounds of {@link sidePerRow}, and the most requests in one. */
const ROUND_MS = 1000;
const ROUND_REQUESTS = 20;
/** The age at which a row's detail is loaded again, if it is final and if it is not. */
const SETTLED_MS = 60_000;
const UNSETTLED_MS = 3000;

/**
 * @template T
 * @param {(signal: AbortSignal) => Promise<T>} load @param {AbortSignal} signal @returns {Promise<T | Error>}
 */
function attempt(load, signal) {
  const limited = AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT_MS)]);
  return load(limited).catch((error) => (error instanceof Error ? error : new Error(String(error))));
}

/**
 * Loads one detail again and again, and calls `changed` after each request. The result returns the detail.
 * @template T
 * @param {AbortSignal} signal
 * @param {(signal: AbortSignal) => Promise<T>} load
 * @param {() => void} changed
 * @returns {() => Detail<T>}
 */
export function side(signal, load, changed, { everyMs = 5000 } = {}) {
  /** @type {Detail<T>} */
  let detail;
  const run = async () => {
    while (!signal.aborted) {
      detail = await attempt(load, signal);
      if (!signal.aborted) changed();
      await pause(everyMs, signal);
    }
  };
  void run();
  return () => detail;
}

/**
 * Loads a detail that takes a request for each row. Only rows that are drawn ask for theirs, and one request runs at a
 * time. The result returns a row's detail, and loads it again when `version` changes.
 * @template T
 * @param {AbortSignal} signal
 * @param {(key: string, signal: AbortSignal) => Promise<T>} load
 * @param {() => void} changed
 * @param {(value: T) => boolean} [isSettled] Whether a value will probably stay as it is.
 * @returns {(key: string, version: string) => Detail<T>}
 */
export function sidePerRow(signal, load, changed, isSettled = () => true) {
  /** @type {Map<string, {detail: Detail<T>, version: string, dueAt: number, drawnAt: number}>} */
  const rows = new Map();
  let isRunning = false;

  const round = async () => {
    const now = performance.now();
    for (const [key, row] of rows) if (row.drawnAt < now - SETTLED_MS) rows.delete(key);

    // Those that have waited longest come first, so a row that keeps failing starves no other.
    const due = [...rows].filter(([, row]) => row.dueAt <= now).sort(([, a], [, b]) => a.dueAt - b.dueAt);
    for (const [key, row] of due.slice(0, ROUND_REQUESTS)) {
      const { version } = row;
      const detail = await attempt((limited) => load(key, limited), signal);
      if (signal.aborted) return;
      row.detail = detail;
      const isFinal = version === row.version && !(detail instanceof Error) && isSettled(detail);
      row.dueAt = performance.now() + (isFinal ? SETTLED_MS : UNSETTLED_MS);
    }
    if (due.length) changed();
  };
  const run = async () => {
    while (!signal.aborted) {
      await round();
      await pause(ROUND_MS, signal);
    }
  };

  return (key, version) => {
    const row = rows.get(key) ?? { detail: undefined, version, dueAt: 0, drawnAt: 0 };
    if (row.version !== version) row.dueAt = 0;
    rows.set(key, Object.assign(row, { version, drawnAt: performance.now() }));

    // The first round starts once the other rows of this drawing have asked too.
    if (!isRunning) queueMicrotask(run);
    isRunning = true;
    return row.detail;
  };
}

/**
 * Renders a detail, or says that it is not known.
 * @template T
 * @param {Detail<T>} detail @param {(value: T) => import("./dom.js").Child} render
 */
export function ifKnown(detail, render) {
  if (detail === undefined) return h("span", { class: "muted awaited", role: "img", "aria-label": "Loading" }, "…");
  if (detail instanceof Error) return h("span", { class: "badge warn", title: detail.message }, "unknown");
  return render(detail);
}
