// The reservations of a namespace's services, compared with their use.

import { api } from "../core/api.js";
import { h } from "../core/dom.js";
import { bytes, cores, duration, number, partOf } from "../core/format.js";
import { live } from "../core/live.js";
import { session } from "../core/session.js";
import { empty } from "../core/states.js";
import { table } from "../core/table.js";
import { badge, card, link, meter, pageHeader, stat } from "../core/widgets.js";

/** Recommendations change slowly, and each request packs all tasks of the cluster. */
const EVERY_MS = 15_000;

/** @type {Array<[title: string, resource: string, format: (value: number) => string]>} */
const RESOURCES = [
  ["CPU", "cpu_millis", cores],
  ["Memory", "memory_bytes", bytes],
];

/** @type {import("../core/table.js").Column<Api.ServiceAdvice>[]} */
const resourceColumns = RESOURCES.flatMap(([title, resource, format]) => {
  const shown = (/** @type {number | undefined} */ value) => (value === undefined ? "–" : format(value));
  /** @type {import("../core/table.js").Column<Api.ServiceAdvice>[]} */
  const columns = [
    {
      title: `${title} used of reserved`,
      sort: (row) => (row.used[resource] ?? 0) / (row.reserved[resource] ?? Infinity),
      cell: (row) => {
        const [used, reserved] = [row.used[resource], row.reserved[resource]];
        if (used === undefined) return reserved ? `– of ${format(reserved)}` : "–";
        if (!reserved) return format(used);
        return meter(used, reserved, partOf(used, reserved, format), used > reserved ? "warn" : "info");
      },
    },
    {
      title: `${title} recommended`,
      class: "number",
      sort: (row) => row.recommended[resource] ?? -1,
      cell: (row) => shown(row.recommended[resource]),
    },
  ];
  return columns;
});

/** @param {Api.ServiceAdvice} row */
function measured(row) {
  const time = Object.keys(row.used).length ? duration(row.observed_ms) : "not yet";
  return [time, row.provisional && [" ", badge("provisional")]];
}

/** @type {import("../core/router.js").View} */
export function sizing({ root, signal }) {
  const name = (/** @type {Api.ServiceAdvice} */ row) => `${row.app}.${row.service}`;
  const list = table({
    key: name,
    search: name,
    empty: empty("No services", "A deployed service gets a recommendation about a minute after it starts."),
    columns: [
      { title: "Service", sort: name, cell: (row) => link(`/apps/${row.app}`, name(row)) },
      { title: "Tasks", class: "number", sort: (row) => row.tasks, cell: (row) => number(row.tasks) },
      ...resourceColumns,
      { title: "Measured", sort: (row) => row.observed_ms, cell: measured },
      { title: "Note", cell: (row) => row.remarks.join("; ") },
    ],
  });
  /** @type {() => Promise<Api.Advice>} */
  const load = () => api.get("/v1/advice", { signal });
  const render = (/** @type {Api.Advice} */ { services, reserved, recommended, machines_freed: freed }) => [
    pageHeader("Sizing", { subtitle: `What each task in ${session.namespace} reserves, uses and should reserve.` }),
    h(
      "div",
      { class: "stats" },
      RESOURCES.map(([title, resource, format]) =>
        stat(`${title} recommended`, format(recommended[resource] ?? 0), `${format(reserved[resource] ?? 0)} reserved`),
      ),
      stat(freed < 0 ? "More machines needed" : "Machines freed", number(Math.abs(freed)), "with the recommendations"),
    ),
    card(null, list(services)),
  ];
  live(root, signal, load, render, { everyMs: EVERY_MS });
}
