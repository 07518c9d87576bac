// The targets of notifications, and their open incidents. No response of the API contains a URL or a password.

import { api, path } from "../core/api.js";
import { field, formDialog } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { duration } from "../core/format.js";
import { live } from "../core/live.js";
import { can, session } from "../core/session.js";
import { empty } from "../core/states.js";
import { table } from "../core/table.js";
import { action, badge, card, pageHeader, time } from "../core/widgets.js";
import { detail } from "../workloads/tasks.js";

const KINDS = { webhook: "Webhook", slack: "Slack", discord: "Discord", ntfy: "ntfy", smtp: "Mail" };

function add() {
  const input = (/** @type {object} */ attributes = {}) => h("input", { autocomplete: "off", ...attributes });
  const name = input({ required: true });
  const url = input({ required: true });
  const from = input();
  const to = input();
  const user = input();
  const password = input({ type: "password" });
  const scope = h(
    "select",
    null,
    h("option", { value: "namespace" }, `Namespace ${session.namespace}`),
    can("cluster") && h("option", { value: "cluster" }, "The whole cluster"),
  );
  const mail = h("div");
  const mailFields = [field("From", from), field("To", to, "Separate several with commas.")];
  const kind = h(
    "select",
    { onchange: () => mail.replaceChildren(...(kind.value === "smtp" ? mailFields : [])) },
    Object.entries(KINDS).map(([value, label]) => h("option", { value }, label)),
  );
  return formDialog({
    title: "New target",
    body: [
      field("Name", name),
      field("Incidents of", scope),
      field("Service", kind),
      field("URL", url, "A mail server is `smtp://HOST` with STARTTLS, `smtps://HOST` or `smtp+plain://HOST`."),
      mail,
      field("User", user, "Only if the service needs a login."),
      field("Password", password, "Without a user, it is a bearer token."),
    ],
    confirm: "Add",
    submit: async () => {
      const body = {
        name: name.value.trim(),
        kind: kind.value,
        url: url.value.trim(),
        user: user.value || null,
        password: password.value || null,
        ...(kind.value === "smtp" && { from: from.value.trim(), to: to.value.split(",").map((one) => one.trim()) }),
      };
      await api.post("/v1/notifications", body, { query: { cluster: scope.value === "cluster" } });
      return `Added the target ${body.name}`;
    },
  });
}

/** @param {Api.NotifyRow} row */
async function sendTest({ name, namespace }) {
  await api.post(path`/v1/notifications/${name}/test`, undefined, { query: { cluster: !namespace } });
  return `Sent a test message to ${name}`;
}

/** @param {Api.NotifyRow} row */
function remove({ name, namespace }) {
  return formDialog({
    title: `Remove the target ${name}?`,
    body: h("p", null, "It gets no further messages, not even the recoveries of its open incidents."),
    confirm: "Remove",
    danger: true,
    submit: async () => {
      await api.delete(path`/v1/notifications/${name}`, { query: { cluster: !namespace } });
      return `Removed the target ${name}`;
    },
  });
}

/** A heartbeat is stored as a webhook with an interval. @param {Api.NotifyRow} row */
function kindOf({ kind, heartbeat_ms: interval }) {
  return interval ? `heartbeat, every ${duration(interval)}` : kind;
}

/** @param {Api.NotifyRow} row */
function lastAttempt({ attempted_at, error, waiting }) {
  if (!attempted_at) return "never";
  const problem = error && detail(waiting ? `${error} (${waiting} waiting)` : error);
  return [badge(error ? "failed" : "done"), " ", time(attempted_at), problem];
}

/** @type {import("../core/router.js").View} */
export function notifications({ root, signal }) {
  const targets = table({
    key: (/** @type {Api.NotifyRow} */ row) => `${row.namespace ?? ""}/${row.name}`,
    empty: empty("No targets", "Add one to hear of failed machines, tasks, rollouts and backups."),
    columns: [
      {
        title: "Target",
        sort: (row) => row.name,
        cell: (row) => [h("b", null, row.name), detail(row.namespace ?? "the whole cluster")],
      },
      { title: "Destination", cell: (row) => [row.destination, detail(kindOf(row))] },
      { title: "Sender", class: "wide", cell: (row) => row.sender },
      { title: "Last attempt", cell: lastAttempt },
      {
        title: "",
        class: "actions",
        cell: (row) => [
          action("Test", () => sendTest(row), { small: true }),
          action("", () => remove(row), { small: true, kind: "danger", icon: "trash", title: `Remove ${row.name}` }),
        ],
      },
    ],
  });
  const keyOf = (/** @type {Api.NotifyEvent} */ row) => `${row.kind}/${row.namespace ?? ""}/${row.subject}`;
  const incidents = table({
    key: keyOf,
    empty: empty("No open incidents", "An incident is listed until its recovery."),
    columns: [
      { title: "Incident", cell: (row) => [row.text, detail(row.namespace ?? "cluster")] },
      { title: "Since", sort: (row) => row.since, cell: (row) => time(row.since) },
    ],
  });
  /** @type {() => Promise<Api.NotifyTargets>} */
  const load = () => api.get("/v1/notifications", { signal });
  live(root, signal, load, ({ targets: rows }) => {
    // Several targets have the same incident.
    const open = new Map(rows.flatMap((row) => row.incidents).map((one) => [keyOf(one), one]));
    return [
      pageHeader("Notifications", {
        subtitle: "Where the cluster reports its incidents and their recovery",
        actions: action("New target", add, { kind: "primary", icon: "plus" }),
      }),
      card(null, targets(rows)),
      rows.length > 0 && card("Open incidents", incidents([...open.values()])),
    ];
  });
}
