// The list of tasks.

import { api, listingQueries } from "../core/api.js";
import { count, sentence } from "../core/format.js";
import { live } from "../core/live.js";
import { setQuery } from "../core/router.js";
import { session } from "../core/session.js";
import { empty, notice } from "../core/states.js";
import { card, pageHeader, segmented } from "../core/widgets.js";
import { current, isLive, stateOf, taskTable } from "../workloads/tasks.js";

/** @type {Array<[name: string, label: string, fits: (row: Api.TaskRow) => boolean]>} */
const SELECTIONS = [
  ["all", "All", () => true],
  ["running", "Running", (row) => isLive(row) && !["pending", "sleeping"].includes(row.state)],
  ["pending", "Pending", (row) => row.state === "pending"],
  ["failed", "Failed", (row) => stateOf(row)[1] === "bad"],
];

/** @type {import("../core/router.js").View} */
export function tasks({ root, query, signal }) {
  let selected = query.get("state") ?? "all";
  const list = taskTable(empty("No tasks to show", "Select another state or namespace, or deploy an app."));
  const choose = (/** @type {string} */ name) => {
    selected = name;
    setQuery({ state: name === "all" ? null : name });
    view.redraw();
  };
  const nextQuery = listingQueries();
  /** @type {() => Promise<Api.CountedTasks>} */
  const load = () => api.get("/v1/tasks", { query: nextQuery(), signal });
  const view = live(root, signal, load, ({ tasks: attempts, remarks, spare }) => {
    const rows = current(attempts);
    const fits = SELECTIONS.find(([name]) => name === selected)?.[2] ?? (() => true);
    /** @type {Array<[string, string]>} */
    const options = SELECTIONS.map(([name, label, test]) => [name, `${label} ${rows.filter(test).length}`]);
    return [
      pageHeader("Tasks", {
        subtitle: `${count(rows.filter(isLive).length, "active task")} in ${session.namespace}`,
        actions: segmented("State", options, selected, choose),
      }),
      remarks?.map((remark) => notice("warn", sentence(remark))),
      card(null, list(rows.filter(fits), spare)),
    ];
  });
}
