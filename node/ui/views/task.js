// One task: its state, why it waits, its setup, its resource use, its log and its attempts.

import { api, path } from "../core/api.js";
import { formDialog } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { duration, sentence } from "../core/format.js";
import { icon } from "../core/icons.js";
import { live, part } from "../core/live.js";
import { href } from "../core/router.js";
import { can } from "../core/session.js";
import { empty, notice } from "../core/states.js";
import { table } from "../core/table.js";
import { action, button, card, link, pageHeader, time } from "../core/widgets.js";
import { commandDialog } from "../workloads/command.js";
import { explain, explanationCard } from "../workloads/explain.js";
import { logCard } from "../workloads/logs.js";
import { portForwardDialog } from "../workloads/port-forward.js";
import { setupCards } from "../workloads/setup.js";
import { current, isLive, machineLink, plainReason, portChips, stateOf, taskBadge } from "../workloads/tasks.js";
import { usageCharts } from "../workloads/usage.js";

/** @param {Api.TaskRow} row */
function runTime({ started_at, ended_at }) {
  return started_at ? duration((ended_at ? Date.parse(ended_at) : Date.now()) - Date.parse(started_at)) : "–";
}

/** @param {string} task */
function restart(task) {
  return formDialog({
    title: `Restart ${task}?`,
    body: h(
      "p",
      null,
      "The task stops, and a new attempt starts. The other tasks of its service keep running, except in a gang that restarts together.",
    ),
    confirm: "Restart",
    submit: async () => {
      await api.post(path`/v1/tasks/${task}/restart`);
      return `Restarting ${task}`;
    },
  });
}

/** @param {Api.TaskRow} row */
function summary(row) {
  /** @type {Array<[string, import("../core/dom.js").Child]>} */
  const values = [
    ["Machine", machineLink(row.machine)],
    ["Address", row.address && h("span", { class: "mono" }, row.address)],
    ["Ports", portChips(row.ports)],
    ["Attempt", row.attempt],
    ["Started", row.started_at && time(row.started_at)],
    ["Ended", row.ended_at && time(row.ended_at)],
    ["Revision", row.outdated ? "old" : "current"],
  ];
  const item = (/** @type {(typeof values)[0]} */ [name, value]) =>
    value ? h("div", { key: name }, h("dt", null, name), h("dd", null, value)) : null;
  return card(null, h("dl", { class: "summary" }, values.map(item)));
}

/** @type {import("../core/router.js").View} */
export function task({ root, params, query, signal }) {
  const name = params["task"] ?? "";
  const [app = "", service = "", ...slot] = name.split(".");
  const top = h("div", { class: "stack" });
  const output = h("div", { class: "stack task-output", hidden: true });
  const attempts = table({
    key: (/** @type {Api.TaskRow} */ row) => `${row.attempt} ${row.claim}`,
    empty: null,
    columns: [
      { title: "Attempt", cell: (row) => row.attempt },
      { title: "State", cell: taskBadge },
      { title: "Machine", cell: (row) => machineLink(row.machine) },
      { title: "Started", class: "wide", cell: (row) => time(row.started_at) },
      { title: "Ran for", cell: runTime },
      { title: "Reason", class: "wide", cell: (row) => row.reason && plainReason(row.reason) },
    ],
  });
  const bottom = card("Attempts", attempts([]));
  bottom.hidden = true;
  root.append(top, output, bottom);

  const setup = part(signal);
  const load = async () => {
    /** @type {Api.Tasks} */
    const { tasks } = await api.get("/v1/tasks", { query: { app, service, slot: slot.join("."), all: true }, signal });
    return { rows: tasks, explanation: await explain(name, tasks, signal) };
  };
  live(top, signal, load, ({ rows, explanation }) => {
    const [row] = current(rows);
    const placed = rows.filter((one) => one.claim);
    attempts(placed);
    output.hidden = !placed.length;
    if (placed.length && !output.firstChild) {
      output.append(usageCharts({ app, service, task: name }, signal), logCard(name, query, signal));
    }
    bottom.hidden = placed.every((one) => one === row);
    const parent = /** @type {[string, string]} */ ([app, path`/apps/${app}`]);
    if (!row) {
      const next = "Its service may have been scaled down or removed, or it is in another namespace.";
      const absent = empty("This task does not exist", next, link("/tasks", "List the tasks"));
      return [pageHeader(name, { parent }), card(null, absent)];
    }
    const disabled = row.state !== "running" || !isLive(row);
    const actions = can("deployer") && [
      !disabled && h("a", { class: "button", href: href(path`/tasks/${name}/terminal`) }, icon("terminal"), "Terminal"),
      button("Run a command", () => commandDialog(name), { icon: "start", disabled }),
      button("Forward a port", () => portForwardDialog(row), { icon: "route", disabled }),
      action("Restart", () => restart(name), { icon: "restart", disabled }),
    ];
    const reasons = explanationCard(explanation);
    return [
      pageHeader(name, { parent, status: taskBadge(row), actions }),
      row.reason && !reasons && notice(stateOf(row)[1] === "bad" ? "bad" : "warn", sentence(plainReason(row.reason))),
      reasons,
      !["pending", "sleeping"].includes(row.state) && summary(row),
      setup(`${row.claim} ${row.outdated}`, (own) => setupCards(row, own)),
    ];
  });
}
