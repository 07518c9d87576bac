// The routes of a namespace, with their certificates and their traffic.

import { api } from "../core/api.js";
import { count, number, sentence } from "../core/format.js";
import { live } from "../core/live.js";
import { session } from "../core/session.js";
import { empty, notice } from "../core/states.js";
import { table } from "../core/table.js";
import { card, pageHeader } from "../core/widgets.js";
import { routeColumns, routeKey } from "../workloads/routes.js";

/** Each request queries every machine. */
const EVERY_MS = 5000;

/**
 * @param {string} title @param {string} unit
 * @param {(traffic: Api.RouteTraffic) => number | null | undefined} measure
 * @returns {import("../core/table.js").Column<Api.RouteRow>}
 */
function figure(title, unit, measure) {
  const cell = (/** @type {Api.RouteRow} */ row) => {
    const value = measure(row.traffic);
    return typeof value === "number" ? number(value) + unit : "–";
  };
  return { title, class: "number", sort: (row) => measure(row.traffic) ?? -1, cell };
}

/** @type {import("../core/router.js").View} */
export function routes({ root, signal }) {
  const list = table({
    key: routeKey,
    search: (row) => `${routeKey(row)} ${row.state}`,
    empty: empty("No routes", "Add `x-rialto: {routes: [HOST]}` to a service, and every machine serves it over HTTPS."),
    columns: [
      ...routeColumns,
      figure("Requests", "/s", (traffic) => traffic.requests_per_second),
      figure("5xx", "%", ({ errors, requests }) => (requests ? (100 * errors) / requests : null)),
      figure("Median", " ms", (traffic) => traffic.p50_ms),
      { ...figure("99th percentile", " ms", (traffic) => traffic.p99_ms), class: "number wide" },
    ],
  });
  /** @type {() => Promise<Api.RouteList>} */
  const load = () => api.get("/v1/routes", { signal });
  const render = (/** @type {Api.RouteList} */ { routes: rows, remarks }) => [
    pageHeader("Routes", {
      subtitle: `${count(rows.length, "route")} in ${session.namespace}, with the traffic of the last minute.`,
    }),
    remarks.map((remark) => notice("warn", `${sentence(remark)}.`)),
    card(null, list(rows)),
  ];
  live(root, signal, load, render, { everyMs: EVERY_MS });
}
