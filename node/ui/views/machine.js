// One machine: its resources and their use, its labels and its tasks.

import { drainEffects } from "../cluster/drain.js";
import { BUILDAH, labelsOf, machineActions } from "../cluster/machine-actions.js";
import { machineCharts } from "../cluster/machine-usage.js";
import { followCluster, taskUrl } from "../cluster/overview.js";
import { ApiError, api } from "../core/api.js";
import { h } from "../core/dom.js";
import { byName, bytes, cores, duration, number, partOf, sentence } from "../core/format.js";
import { icon } from "../core/icons.js";
import { live, part } from "../core/live.js";
import { href } from "../core/router.js";
import { can } from "../core/session.js";
import { empty, notice } from "../core/states.js";
import { table } from "../core/table.js";
import { badge, card, chips, facts, meter, pageHeader } from "../core/widgets.js";

/** @type {import("../core/router.js").View} */
export function machine({ root, params, signal }) {
  const wanted = params.machine ?? "";
  const load = async () => {
    /** @type {Api.Machines} */
    const { machines } = await api.get("/v1/machines", { signal });
    const named = machines.filter(({ name }) => name === wanted);
    const found =
      named.find(({ state }) => state !== "left") ??
      named[0] ??
      machines.find(({ id }) => wanted.length >= 6 && id.startsWith(wanted));
    if (found) return found;
    throw new ApiError(404, { message: `The machine ${wanted} does not exist`, hint: "Choose one under Machines." });
  };
  const [drain, charts, taskList] = [part(signal), part(signal), part(signal)];
  const render = (/** @type {Api.MachineRow} */ row) => {
    const isUp = row.state !== "down" && row.state !== "left";
    const canLose = can("cluster") && isUp;
    const whatIf =
      canLose &&
      h("a", { class: "button", href: href("/what-if", { lose: wanted }) }, icon("whatif"), "What if it fails");
    return [
      pageHeader(row.name, {
        parent: ["Machines", "/machines"],
        status: badge(row.state),
        actions: [whatIf, machineActions(row)],
      }),
      row.reason &&
        notice(
          "warn",
          `This machine cannot run ${row.state === "no-executor" ? "" : "all "}tasks.`,
          sentence(row.reason),
        ),
      drain(can("cluster") && row.state === "draining" && row.id, (own) => card("Drain", drainEffects(row, own))),
      h("div", { class: "columns" }, card("Details", details(row)), card("Allocation", allocation(row))),
      charts(isUp && `${row.id} ${row.cpu_millis} ${row.memory_bytes}`, (own) => machineCharts(row, own)),
      taskList(row.id, (own) => tasks(row.id, own)),
    ];
  };
  live(root, signal, load, render, { everyMs: 2000 });
}

/** @param {Api.MachineRow} row */
function details(row) {
  return facts([
    ["Address", h("code", null, row.address)],
    ["Site", row.labels.site ?? "default"],
    ["ID", h("code", { title: row.id }, row.id.slice(0, 12))],
    ["Version", row.version],
    ["Buildah", row.labels[BUILDAH]],
    ["Started", `${duration(row.age_seconds * 1000)} ago`],
    ["Clock offset", row.clock_offset_ms ? `${number(row.clock_offset_ms)} ms` : null],
    ["Labels", labelsOf(row).length ? chips(labelsOf(row)) : "None"],
  ]);
}

/** @param {Api.MachineRow} row */
function allocation(row) {
  /** @param {number} total @param {number} free @param {(value: number) => string} format */
  const bar = (total, free, format) => total > 0 && meter(total - free, total, partOf(total - free, total, format));
  /** @type {Array<[string, import("../core/dom.js").Child]>} */
  const others = (row.resources ?? []).map(({ name, total, free }) => [name, bar(total, free, number)]);
  return facts([
    ["CPU", bar(row.cpu_millis, row.cpu_millis_free, cores)],
    ["Memory", bar(row.memory_bytes, row.memory_bytes_free, bytes)],
    ["Disk, reserved or used", bar(row.disk_bytes ?? 0, row.disk_bytes_free ?? 0, bytes)],
    ...others,
  ]);
}

/** @param {string} id @param {AbortSignal} signal */
function tasks(id, signal) {
  const root = h("div", { class: "stack" });
  /** @type {(rows: import("../cluster/overview.js").Task[]) => HTMLElement} */
  const rows = table({
    key: (task) => `${task.id} ${task.state}`,
    empty: empty("No tasks of your namespaces run here", "New tasks go to the machines that suit them best."),
    search: (task) => `${task.id} ${task.state}`,
    columns: [
      { title: "Task", sort: (task) => task.name, cell: (task) => h("a", { href: taskUrl(task) }, task.name) },
      { title: "Namespace", sort: (task) => task.namespace, cell: (task) => task.namespace },
      { title: "State", sort: (task) => task.state, cell: (task) => badge(task.state) },
    ],
  });
  followCluster(root, signal, ({ machines }) => {
    const own = machines.find((machine) => id.startsWith(machine.id))?.tasks ?? [];
    return card("Tasks", rows(own.toSorted((a, b) => byName(a.id, b.id))));
  });
  return root;
}
