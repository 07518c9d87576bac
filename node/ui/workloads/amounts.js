// Formats amounts of resources.

import { bytes, cores, count, number } from "../core/format.js";

/** @typedef {Record<string, number>} Amounts */

const TITLES = new Map([
  ["cpu_millis", "CPU"],
  ["memory_bytes", "Memory"],
  ["disk_bytes", "Disk"],
  ["gpu", "GPUs"],
  ["gpu_milli", "GPUs"],
]);

/** @param {string} resource */
export function resourceTitle(resource) {
  return TITLES.get(resource) ?? resource;
}

/** @param {string} resource @param {number} value */
export function amount(resource, value) {
  if (resource === "cpu_millis") return cores(value);
  if (resource.endsWith("_bytes")) return bytes(value);
  if (resource === "gpu" || resource === "gpu_milli") return count(resource === "gpu" ? value : value / 1000, "GPU");
  return number(value);
}

/** "0.5 cores, 64 MiB". @param {Amounts | undefined} all */
export function amounts(all = {}) {
  const text = (/** @type {[string, number]} */ [resource, value]) =>
    amount(resource, value) + (resource === "disk_bytes" ? " of disk" : TITLES.has(resource) ? "" : ` ${resource}`);
  const shown = Object.entries(all).filter(([resource, value]) => value && !resource.startsWith("port:"));
  return shown.map(text).join(", ");
}
