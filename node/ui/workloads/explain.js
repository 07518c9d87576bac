// Shows why tasks are pending, from `GET /v1/explain`.

import { api, path } from "../core/api.js";
import { h } from "../core/dom.js";
import { count, listed, sentence } from "../core/format.js";
import { notice, prose } from "../core/states.js";
import { card, chips, link } from "../core/widgets.js";
import { amounts } from "./amounts.js";

const MACHINES_MAX = 12;

/**
 * Explains the tasks under a name if any of `rows` is pending. A failure does not hide the rest of the page.
 * @param {string} name @param {Array<{state: string}>} rows @param {AbortSignal} signal
 * @returns {Promise<Api.Explanation | Error | null>}
 */
export async function explain(name, rows, signal) {
  if (!rows.some((row) => row.state === "pending")) return null;
  return api.get(path`/v1/explain/${name}`, { signal }).catch((error) => error);
}

/** @param {Api.Explanation | Error | null} explanation */
export function explanationCard(explanation) {
  if (explanation instanceof Error) return notice("warn", "Cannot explain the pending tasks.", explanation.message);
  const waiting = explanation?.services.filter((service) => service.waiting) ?? [];
  if (!explanation || !waiting.length) return null;
  const isOne = waiting.length === 1 && waiting[0]?.waiting === 1;
  return card(
    isOne ? "Why this task waits" : "Why tasks wait",
    waiting.map(serviceReasons),
    explanation.remarks?.map((remark) => h("small", null, prose(remark))),
  );
}

/** @param {Api.ServiceExplained} service */
function serviceReasons({ service, waiting, need, tasks, machines, steward, volumes }) {
  const needed = amounts(need);
  const taskReason = (/** @type {[string, Api.WaitingTask[]]} */ [why, group]) => {
    const names = group.map((one) => one.task);
    const [only] = names;
    return h("p", null, only && names.length === 1 ? link(path`/tasks/${only}`, only) : listed(names, 3), ": ", why);
  };
  const total = machines.reduce((sum, reason) => sum + reason.count, 0);
  const machineReason = (/** @type {Api.MachineReason} */ reason) =>
    h(
      "li",
      { key: reason.text, class: ["fits", "bid"].includes(reason.code) ? "ok" : "warn" },
      h("span", { class: "bar" }, h("span", { style: { width: `${(reason.count / total) * 100}%` } })),
      h("b", null, count(reason.count, "machine")),
      h("span", null, prose(sentence(reason.text)), " ", chips(reason.machines.slice(0, MACHINES_MAX))),
    );
  return h(
    "div",
    { class: "waiting", key: service },
    h("h3", null, service, h("small", null, `${count(waiting, "task")} pending`, needed && ` · each needs ${needed}`)),
    [...Map.groupBy(tasks, (task) => task.why)].map(taskReason),
    machines.length > 0 && h("ul", null, machines.map(machineReason)),
    [...(volumes ?? []), ...steward].map((text) => h("small", null, prose(sentence(text)))),
  );
}
