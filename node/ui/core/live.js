// Keeps a part of the page current.

import { ApiError } from "./api.js";
import { h, keep, update } from "./dom.js";
import { errorState, loading, notice } from "./states.js";

/** The pause after a failed request. */
export const RETRY_MS = 2000;

/** Makes every live part load its data now. `action` and `formDialog` call it. */
export function refresh() {
  dispatchEvent(new Event("rialto:refresh"));
}

/**
 * Waits until the next request is due: after `ms` or a {@link refresh}, and only while the tab is visible.
 * @param {number} ms
 * @param {AbortSignal} signal
 * @returns {Promise<void>}
 */
export function pause(ms, signal) {
  return new Promise((resolve) => {
    const done = new AbortController();
    const wake = () => {
      if (document.hidden && !signal.aborted) return;
      clearTimeout(timer);
      done.abort();
      resolve();
    };
    const timer = setTimeout(wake, signal.aborted ? 0 : ms);
    addEventListener("rialto:refresh", wake, done);
    document.addEventListener("visibilitychange", wake, done);
    signal.addEventListener("abort", wake, done);
  });
}

/**
 * Shows the loading state in `root`, and then data or errors. While the peer does not respond, the last data stays on
 * the page under a notice.
 * @template T
 * @param {Element} root
 * @param {(data: T) => import("./dom.js").Child} render
 */
export function presenter(root, render) {
  /** @type {{data: T} | null} */
  let last = null;
  /** @type {unknown} */
  let failure = null;
  const redraw = () => {
    const stale =
      failure instanceof Error && notice("warn", `${failure.message}.`, "This data may be out of date. Retrying…");
    if (last) update(root, stale && h("div", { key: "stale" }, stale), render(last.data));
    else update(root, failure ? errorState(failure) : loading());
  };
  redraw();
  return {
    redraw,
    /** @param {T} data */
    show(data) {
      [last, failure] = [{ data }, null];
      redraw();
    },
    /** @param {unknown} error */
    fail(error) {
      const isTemporary = error instanceof ApiError && (error.status === 0 || error.status >= 429);
      if (!isTemporary) last = null;
      if (error instanceof TypeError) reportError(error);
      failure = error;
      redraw();
    },
  };
}

/**
 * Fills `root` with `render(await load())`, again and again until `signal` is aborted.
 * @template T
 * @param {Element} root
 * @param {AbortSignal} signal
 * @param {() => Promise<T>} load
 * @param {(data: T) => import("./dom.js").Child} render
 * @param {{everyMs?: number}} [options]
 * @returns {{redraw: () => void}} `redraw` renders the last data again, after a change of local state.
 */
export function live(root, signal, load, render, { everyMs = 1000 } = {}) {
  const { show, fail, redraw } = presenter(root, render);
  const run = async () => {
    while (!signal.aborted) {
      const began = performance.now();
      let restMs = everyMs;
      try {
        const data = await load();
        if (!signal.aborted) show(data);
      } catch (error) {
        if (!signal.aborted) fail(error);
        restMs = RETRY_MS;
      }
      // A slow peer gets as much rest as it worked.
      await pause(Math.max(restMs, performance.now() - began), signal);
    }
  };
  void run();
  return { redraw };
}

/**
 * Holds a live part inside another one. The result returns the part's element, and creates it anew when `key` changes.
 * Without a key, the part ends.
 * @param {AbortSignal} signal
 * @returns {(key: string | false, create: (signal: AbortSignal) => HTMLElement) => HTMLElement | undefined}
 */
export function part(signal) {
  /** @type {{key: string, element: HTMLElement, ending: AbortController} | undefined} */
  let held;
  return (key, create) => {
    if (held?.key !== key) {
      held?.ending.abort();
      const ending = new AbortController();
      held = key ? { key, element: keep(create(AbortSignal.any([signal, ending.signal]))), ending } : undefined;
    }
    return held?.element;
  };
}
