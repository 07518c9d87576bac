// Follows a change until it holds. Anything else, also a result that stays unknown, is an error.

import { ApiError, api, path } from "../core/api.js";

/** @typedef {(text: string) => void} Report Shows what a change waits for. */

const POLL_MS = 1000;
/** How long a page follows a change. */
const FOLLOW_MS = 30 * 60_000;
/** The number of requests in a row that may fail, for example while the peer restarts. */
const FAILURES_MAX = 30;

/** @type {Record<string, string>} */
const FAILURES = {
  failed: "The change has failed, and was not undone",
  rolled_back: "The change has failed, and was rolled back",
  superseded: "A later change has replaced this one",
  cancelled: "The change was cancelled",
};

/** An error with advice. @param {string} message @param {string | null} [hint] */
export function failure(message, hint) {
  return new ApiError(409, { code: "conflict", message: hint ? `${message}.` : message, hint });
}

/**
 * Repeats `check` until it returns true. It repeats a request that the peer has not answered.
 * @param {() => Promise<boolean>} check
 */
export async function until(check) {
  const end = Date.now() + FOLLOW_MS;
  let failures = 0;
  while (Date.now() < end && failures < FAILURES_MAX) {
    try {
      if (await check()) return;
      failures = 0;
    } catch (error) {
      const isTransient = error instanceof ApiError && (error.status === 0 || error.status >= 500);
      if (!isTransient) throw error;
      failures += 1;
    }
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
  }
  throw failure("The result of the change is unknown", "See the app's history and its findings.");
}

/** @param {string} change @param {string} namespace @returns {Promise<Api.ChangeResult>} */
export function resultOf(change, namespace) {
  return api.get(path`/v1/changes/${change}`, { query: { namespace, timeout_ms: POLL_MS } });
}

/**
 * Waits until a change has succeeded, and returns its warnings.
 * @param {string} change @param {string} namespace @param {Report} report
 */
export async function follow(change, namespace, report) {
  /** @type {string[]} */
  let warnings = [];
  await until(async () => {
    const { state = "open", reason, ...result } = await resultOf(change, namespace);
    warnings = result.warnings ?? [];
    if (state === "succeeded") return true;
    if (state !== "open") throw failure(FAILURES[state] ?? "The result of the change is unknown", reason);

    const held = [...(result.awaits_promotion ?? []), ...(result.paused ?? [])];
    if (held.length) report(`The rollout of ${held.join(", ")} waits for you. Continue it on the app's page.`);
    else report(reason ?? "Rolling out…");
    return false;
  });
  return warnings;
}
