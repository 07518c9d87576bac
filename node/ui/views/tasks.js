// The list of tasks.

import { api, listingQueries } from "../core/api.js";
import { count, sentence } from "../core/format.js";
import { live } from "../core/live.js";
import { setQuery } from "../core/router.js";
import { session } from "../core/session.js";
import { empty, notice } from "../core/states.js";
import { card, pageHeader, segmented } from "../core/widgets.js";
import { loadSystemNames, systemSwitch } from "../workloads/system.js";
import { current, isLive, stateOf, taskTable } from "../workloads/tasks.js";

const DEFAULT = "current";
const isWrong = (/** @type {Api.TaskRow} */ row) => stateOf(row)[1] === "bad";

/** @type {Array<[name: string, label: string, fits: (row: Api.TaskRow) => boolean]>} */
const SELECTIONS = [
  [DEFAULT, "Current", (row) => isLive(row) || isWrong(row)],
  ["running", "Running", (row) => isLive(row) && !["pending", "sleeping"].includes(row.state)],
  ["pending", "Pending", (row) => row.state === "pending"],
  ["failed", "Failed", isWrong],
  ["all", "All", () => true],
];

/** @type {import("../core/router.js").View} */
export function tasks({ root, query, signal }) {
  let selected = query.get("state") ?? DEFAULT;
  let withSystem = query.has("system");
  const choose = (/** @type {string} */ name, isOn = withSystem) => {
    selected = name;
    withSystem = isOn;
    setQuery({ state: name === DEFAULT ? null : name, system: isOn ? 1 : null });
    view.redraw();
  };
  const list = taskTable(empty("No tasks to show", "Select another state or namespace, or deploy an app."));

  const nextQuery = listingQueries();
  const load = async () => {
    /** @type {Api.CountedTasks} */
    const counted = await api.get("/v1/tasks", { query: nextQuery(), signal });
    const marked = new Set(counted.system);
    const unmarked = counted.tasks.map(({ task }) => task).filter((task) => !marked.has(task));
    return { ...counted, marked, isSystemName: await loadSystemNames(unmarked, signal) };
  };
  const view = live(root, signal, load, ({ tasks: attempts, remarks, spare, marked, isSystemName }) => {
    const all = current(attempts);
    const own = all.filter(({ task }) => !marked.has(task) && !isSystemName(task));
    const rows = withSystem ? all : own;

    const fits = SELECTIONS.find(([name]) => name === selected)?.[2] ?? (() => true);
    /** @type {Array<[string, string]>} */
    const options = SELECTIONS.map(([name, label, test]) => [name, `${label} ${rows.filter(test).length}`]);
    const hidden = all.filter(fits).length - own.filter(fits).length;
    return [
      pageHeader("Tasks", {
        subtitle: `${count(rows.filter(isLive).length, "active task")} in ${session.namespace}`,
        actions: [
          systemSwitch("Builds and system tasks", hidden, withSystem, (isOn) => choose(selected, isOn)),
          segmented("State", options, selected, choose),
        ],
      }),
      remarks?.map((remark) => notice("warn", sentence(remark))),
      card(null, list(rows.filter(fits), spare)),
    ];
  });
}
