// The open frameworks, and one framework with its groups and tasks.

import { api, path } from "../core/api.js";
import { formDialog } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { count, duration, number, percent } from "../core/format.js";
import { live } from "../core/live.js";
import { href, navigate } from "../core/router.js";
import { can, session } from "../core/session.js";
import { empty } from "../core/states.js";
import { table } from "../core/table.js";
import { action, badge, card, chips, link, meter, pageHeader, stat, tabs, time } from "../core/widgets.js";
import { amounts } from "../workloads/amounts.js";
import { explain, explanationCard } from "../workloads/explain.js";
import { logCard } from "../workloads/logs.js";
import { detail, machineLink, plainReason } from "../workloads/tasks.js";
import { usageCharts } from "../workloads/usage.js";

const TABS = ["Overview", "Logs", "Resources"];

/** @param {Api.FrameworkSummary} framework */
function counts(framework) {
  const found = Object.entries(framework.counts).filter(([, tasks]) => tasks);
  return found.map(([state, tasks]) => `${number(tasks)} ${state}`).join(", ");
}

/** @type {import("../core/router.js").View} */
export function frameworks({ root, signal }) {
  const list = table({
    key: (/** @type {Api.FrameworkSummary} */ row) => row.name,
    search: (row) => `${row.name} ${row.user}`,
    empty: empty(
      "No framework is open",
      "A framework is a program that manages its own tasks, such as Spark or Dask. Start one with the Python SDK.",
    ),
    columns: [
      { title: "Framework", sort: (row) => row.name, cell: (row) => link(path`/frameworks/${row.name}`, row.name) },
      { title: "Tasks", cell: (row) => counts(row) || "–" },
      {
        title: "Share",
        sort: (row) => row.share,
        cell: (row) => meter(row.share, 1, [percent(row.share), amounts(row.allocated)].filter(Boolean).join(" · ")),
      },
      { title: "User", class: "wide", sort: (row) => row.user, cell: (row) => row.user },
      { title: "Opened", class: "wide", sort: (row) => row.opened_at, cell: (row) => time(row.opened_at) },
    ],
  });
  /** @type {() => Promise<Api.Frameworks>} */
  const load = () => api.get("/v1/frameworks", { signal });
  live(root, signal, load, ({ frameworks: rows }) => [
    pageHeader("Frameworks", { subtitle: `${count(rows.length, "open framework")} in ${session.namespace}` }),
    card(null, list(rows)),
  ]);
}

/** @param {Api.FrameworkSummary} framework */
async function close({ name, epoch }) {
  const message = await formDialog({
    title: `Close the framework ${name}?`,
    body: h("p", null, "All its tasks stop, and its program can submit no more."),
    confirm: "Close the framework",
    danger: true,
    submit: async () => {
      await api.delete(path`/v1/frameworks/${name}`, { query: { epoch } });
      return `Closed the framework ${name}`;
    },
  });
  if (message) navigate(href("/frameworks"));
  return message;
}

/** @param {string} name @param {Api.FrameworkEvent} task */
function stop(name, { id }) {
  return formDialog({
    title: `Stop the task ${id}?`,
    body: h("p", null, "The framework is notified, and decides whether to start another."),
    confirm: "Stop",
    danger: true,
    submit: async () => {
      await api.delete(path`/v1/frameworks/${name}/tasks/${id}`);
      return `Stopping ${id}`;
    },
  });
}

/** @param {string} name */
function taskList(name) {
  const labels = (/** @type {Api.FrameworkEvent} */ task) =>
    Object.entries(task.labels ?? {}).map((pair) => pair.join("="));
  const state = (/** @type {Api.FrameworkEvent} */ task) =>
    task.exit_code && task.state === "exited" ? badge(`exited (${task.exit_code})`, "bad") : badge(task.state);
  return table({
    key: (/** @type {Api.FrameworkEvent} */ task) => task.id,
    search: (task) => [task.id, task.group, task.state, task.machine, ...labels(task)].join(" "),
    empty: empty("No tasks", "Tasks appear here until the framework acknowledges their end."),
    columns: [
      {
        title: "Task",
        sort: (task) => task.id,
        cell: (task) => [
          link(path`/tasks/${task.task}`, task.id),
          detail(task.reason ? plainReason(task.reason) : task.cause?.replaceAll("_", " ")),
        ],
      },
      { title: "State", sort: (task) => task.state, cell: state },
      { title: "Machine", sort: (task) => task.machine ?? "", cell: (task) => machineLink(task.machine) },
      { title: "Group", class: "wide", sort: (task) => task.group ?? "", cell: (task) => task.group },
      { title: "Labels", class: "wide", cell: (task) => chips(labels(task)) },
      { title: "Changed", class: "wide", sort: (task) => task.at, cell: (task) => time(task.at) },
      can("deployer") && {
        title: "",
        class: "actions",
        cell: (task) => !task.finished && action("Stop", () => stop(name, task), { small: true }),
      },
    ],
  });
}

/** @type {import("../core/router.js").View} */
export function framework({ root, params, query, signal }) {
  const name = params["framework"] ?? "";
  const tab = TABS.find((title) => title.toLowerCase() === params["tab"]) ?? "Overview";
  const top = h("div", { class: "stack" });
  root.append(top);
  if (tab === "Logs") root.append(logCard(name, query, signal));
  if (tab === "Resources") root.append(usageCharts({ app: name }, signal));
  const tasks = taskList(name);
  const groups = table({
    key: (/** @type {Api.FrameworkGroup} */ group) => group.name,
    empty: null,
    columns: [
      { title: "Group", cell: (group) => [h("b", null, group.name), group.gang && detail("gang")] },
      { title: "Workers", cell: (group) => meter(group.active, group.want, `${group.active} of ${group.want}`) },
      { title: "Pending", class: "number", cell: (group) => number(group.pending) },
      { title: "Image", class: "wide", cell: (group) => h("span", { class: "mono" }, group.image) },
    ],
  });
  const load = async () => {
    // An ordinary read would keep the framework alive after its program has died.
    /** @type {Api.FrameworkDetail} */
    const found = await api.get(path`/v1/frameworks/${name}`, { query: { passive: true }, signal });
    return { found, explanation: tab === "Overview" ? await explain(name, found.tasks, signal) : null };
  };
  live(top, signal, load, ({ found, explanation }) => [
    pageHeader(name, {
      parent: ["Frameworks", "/frameworks"],
      subtitle: ["Opened ", time(found.opened_at), ` by ${found.user} · led by ${found.leader}`],
      actions: can("deployer") && action("Close", () => close(found), { kind: "danger" }),
    }),
    tabs(TABS.map((title) => [title, href(path`/frameworks/${name}/${title.toLowerCase()}`), title === tab])),
    tab === "Overview" && [
      h(
        "div",
        { class: "stats" },
        stat("Tasks", number(found.tasks.length), counts(found)),
        stat("Share of the namespace", percent(found.share), amounts(found.allocated)),
        stat("Failover time", duration(found.failover_seconds * 1000), "for which tasks outlive the program"),
      ),
      explanationCard(explanation),
      found.groups.length > 0 && card("Groups", groups(found.groups)),
      card(null, tasks(found.tasks)),
    ],
  ]);
}
