// The list of machines, and the invitations.

import { invitations, invite } from "../cluster/invitations.js";
import { labelsOf, machineActions } from "../cluster/machine-actions.js";
import { isUnseen, references } from "../cluster/overview.js";
import { upgradeCard } from "../cluster/upgrade.js";
import { api, path } from "../core/api.js";
import { h } from "../core/dom.js";
import { byName, bytes, cores, percent } from "../core/format.js";
import { live } from "../core/live.js";
import { can } from "../core/session.js";
import { empty } from "../core/states.js";
import { table } from "../core/table.js";
import { badge, button, card, chips, link, meter, pageHeader } from "../core/widgets.js";

/**
 * A column with the allocated part of a resource.
 * @param {string} title @param {"cpu_millis" | "memory_bytes"} resource @param {(value: number) => string} format
 * @returns {import("../core/table.js").Column<Api.MachineRow>}
 */
function allocated(title, resource, format) {
  const share = (/** @type {Api.MachineRow} */ row) => 1 - row[`${resource}_free`] / row[resource] || 0;
  const cell = (/** @type {Api.MachineRow} */ row) =>
    meter(share(row), 1, `${percent(share(row))} of ${format(row[resource])}`);
  return { title, cell, sort: share };
}

/** @type {import("../core/router.js").View} */
export function machines({ root, signal }) {
  let reference = references([]);
  /** @type {(rows: Api.MachineRow[]) => HTMLElement} */
  const rows = table({
    key: (row) => row.id,
    empty: empty("No machines are known yet", "The peer is still starting."),
    search: (row) => [row.name, row.state, isUnseen(row) ? "unseen" : "", row.address, ...labelsOf(row)].join(" "),
    columns: [
      {
        title: "Name",
        sort: (row) => row.name,
        cell: (row) => [link(path`/machines/${reference(row)}`, row.name), row.this && h("small", null, " this peer")],
      },
      { title: "State", sort: (row) => row.state, cell: (row) => badge(row.state) },
      { title: "Address", cell: (row) => h("code", null, row.address), class: "wide" },
      allocated("CPU allocated", "cpu_millis", cores),
      allocated("Memory allocated", "memory_bytes", bytes),
      { title: "Labels", cell: (row) => chips(labelsOf(row)), class: "wide" },
      { title: "Version", sort: (row) => row.version, cell: (row) => row.version, class: "wide" },
      can("cluster") && { title: "", cell: (row) => machineActions(row, { small: true }), class: "actions" },
    ],
  });
  const list = h("div", { class: "stack" });
  const actions = can("cluster") && button("Invite a machine", invite, { kind: "primary", icon: "plus" });
  root.append(pageHeader("Machines", { actions }), list);
  if (can("cluster")) root.append(upgradeCard(signal), invitations(signal));
  const render = (/** @type {Api.Machines} */ { machines: all }) => {
    const members = all.filter(({ state }) => state !== "left").sort((a, b) => byName(a.name, b.name));
    reference = references(members);
    return card(null, rows(members));
  };
  live(list, signal, () => api.get("/v1/machines", { signal }), render, { everyMs: 2000 });
}
