// The copies of a block volume.

import { api, path } from "../core/api.js";
import { h } from "../core/dom.js";
import { bytes, count, sentence } from "../core/format.js";
import { action, badge } from "../core/widgets.js";
import { detail, machineLink } from "./tasks.js";

/** @type {Record<string, import("../core/states.js").Tone>} */
const TONES = { healthy: "ok", resyncing: "info", degraded: "warn", blocked: "bad" };

/** @type {Record<string, [string, import("../core/states.js").Tone]>} */
const STATES = {
  here: ["available", "ok"],
  down: ["machine down", "bad"],
  missing: ["data missing", "bad"],
  awaited: ["awaiting its data", "warn"],
  "given up": ["released", "muted"],
  gone: ["machine removed", "muted"],
};

/** @param {Api.VolumeDetails} volume */
export function volumeState({ mirror, state }) {
  return mirror ? mirrorState(mirror) : badge(...(STATES[state] ?? [state, "muted"]));
}

/** @param {Api.MirrorStatus} mirror */
function mirrorState({ state, used, size, problems, notes }) {
  return [
    badge(state, TONES[state] ?? "muted"),
    detail(`${bytes(used)} of ${bytes(size)}`),
    [...problems, ...(notes ?? [])].map((text) =>
      detail(h("span", { class: "clamped", title: text }, sentence(text.replace(/^volume \S+ /, "it ")))),
    ),
  ];
}

/** @param {Api.MirrorStatus} mirror */
export function copyList({ copies }) {
  return copies.map(({ machine, is_primary: isPrimary, state, percent, scrub }) => {
    const notes = [
      isPrimary && "primary",
      typeof percent === "number" ? `${state}, ${percent}%` : state,
      scrub && scrub.percent < 100 && `${scrub.percent}% scrubbed`,
      scrub && scrub.repaired > 0 && `${count(scrub.repaired, "block")} repaired`,
    ];
    return h("div", { key: machine }, machineLink(machine), ` (${notes.filter(Boolean).join(", ")})`);
  });
}

/** @param {Api.VolumeRow} volume */
export function scrubButton({ id }) {
  return action("Scrub", () => api.post(path`/v1/volumes/${id}/scrub`), { small: true });
}
