// How a revision of an app and its result are named.

/** @typedef {import("../core/states.js").Tone} Tone */

/** As many as `rialto history` prints. */
const DIGITS = 10;

/** @type {Record<string, [label: string, tone: Tone]>} */
const STATES = {
  open: ["in progress", "info"],
  succeeded: ["succeeded", "ok"],
  failed: ["failed", "bad"],
  rolled_back: ["rolled back", "bad"],
  superseded: ["superseded", "muted"],
  cancelled: ["cancelled", "muted"],
};

/** The IDs of the CLI begin with the time, so their ends tell them apart. @param {string} revision */
export function shortRevision(revision) {
  return revision.slice(-DIGITS);
}

/** @param {Api.ChangeResult} result @returns {[label: string, tone: Tone]} */
export function resultLabel({ state = "open", paused, awaits_promotion }) {
  if (state === "open" && paused?.length) return ["paused", "warn"];
  if (state === "open" && awaits_promotion?.length) return ["awaiting promotion", "warn"];
  return STATES[state] ?? ["unknown", "muted"];
}
