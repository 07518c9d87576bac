// The sites of machines, and the paths to them in words.

import { byName, number } from "../core/format.js";

/** @typedef {import("./overview.js").Machine} Machine */
/**
 * @typedef {object} Path
 * @property {string} state
 * @property {string} kind
 * @property {string} [transport]
 * @property {string} [relay]
 * @property {boolean} encrypted
 * @property {number} [round_trip_ms]
 */

/**
 * The machines of each site, sorted by site. Machines that a forecast adds have no site of their own yet.
 * @param {Machine[]} machines
 * @returns {Array<[string, Machine[]]>}
 */
export function bySite(machines) {
  const members = machines.filter(({ state }) => state !== "added");
  const sites = [...Map.groupBy(members, ({ site }) => site ?? "default")].sort(([a], [b]) => byName(a, b));
  const added = machines.filter(({ state }) => state === "added");
  return added.length && sites.length > 1 ? [...sites, ["Added machines", added]] : sites;
}

/** Whether the machine is up, but the packets of tasks do not reach it. @param {Machine} machine */
export function isSilent({ state, path }) {
  return state !== "down" && path?.state === "silent";
}

/** "relayed through m1, encrypted, 61 ms". @param {Path} path @param {boolean} [isShort] Leaves out the details. */
export function describePath({ state, kind, transport, relay, encrypted, round_trip_ms: ms }, isShort = false) {
  const time =
    ms === undefined ? "" : `${number(ms < 10 ? Math.max(0.1, Number(ms.toFixed(1))) : Math.round(ms))}\u00a0ms`;
  const result = state === "ok" ? time : state;
  if (kind === "none") return `no path, ${state}`;
  const way = transport === "vxlan" ? "VXLAN" : kind;
  const long = `${way}${relay ? ` through ${relay}` : ""}${transport === "tcp" ? " over TCP" : ""}`;
  const parts = [isShort ? way : long, encrypted ? "encrypted" : isShort ? "plain" : "not encrypted", result];
  return parts.filter(Boolean).join(", ");
}
