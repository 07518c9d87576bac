// The servers that get the tasks' output, and how much of it has arrived.

import { api, path } from "../core/api.js";
import { field, formDialog } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { bytes, listed, number, sentence } from "../core/format.js";
import { live } from "../core/live.js";
import { can, session } from "../core/session.js";
import { empty, notice } from "../core/states.js";
import { table } from "../core/table.js";
import { action, badge, card, pageHeader } from "../core/widgets.js";

/** Each request asks every machine. */
const REFRESH_MS = 3000;

/** @param {string} name @param {boolean | undefined} cluster */
function route(name, cluster) {
  return cluster ? path`/v1/cluster/log-receivers/${name}` : path`/v1/log-receivers/${name}`;
}

function add() {
  const name = h("input", { required: true, autocomplete: "off" });
  const url = h("input", { required: true, type: "url", autocomplete: "off" });
  const secret = h("input", { autocomplete: "off" });
  const cluster = h("input", { type: "checkbox" });
  return formDialog({
    title: "New log receiver",
    body: [
      field("Name", name),
      field("URL", url, "It must accept OTLP over HTTP. Without a path, it gets `/v1/logs`."),
      field("Secret with headers", secret, "Optional. The secret has one `Name: value` per line."),
      can("cluster") && field("Forward the output of all namespaces", cluster),
    ],
    confirm: "Add",
    submit: async () => {
      const body = { url: url.value.trim(), headers_secret: secret.value.trim() || undefined };
      await api.put(route(name.value.trim(), cluster.checked), body);
      return `Added the log receiver ${name.value.trim()}`;
    },
  });
}

/** @param {Api.LogReceiverRow} row */
function remove({ name, cluster }) {
  return formDialog({
    title: `Remove the log receiver ${name}?`,
    body: h("p", null, "The lines that wait for it are not sent."),
    confirm: "Remove",
    danger: true,
    submit: async () => {
      await api.delete(route(name, cluster));
      return `Removed the log receiver ${name}`;
    },
  });
}

/** @param {Api.LogReceiverRow} row */
function state({ problems }) {
  const [first] = Object.values(problems);
  if (!first) return badge("working", "ok");
  const machines = Object.keys(problems).filter((machine) => problems[machine] === first);
  return [badge("failing", "bad"), " ", h("small", null, `${listed(machines)}: ${first}`)];
}

/** @param {Api.LogReceiverRow} row */
function dropped({ counts }) {
  return number(counts.dropped_lines) + (counts.missed_bytes ? ` and ${bytes(counts.missed_bytes)}` : "");
}

/** @type {import("../core/router.js").View} */
export function logReceivers({ root, signal }) {
  const actions = (/** @type {Api.LogReceiverRow} */ row) =>
    action("", () => remove(row), { small: true, kind: "danger", icon: "trash", title: `Remove ${row.name}` });
  const list = table({
    key: (/** @type {Api.LogReceiverRow} */ row) => `${row.cluster} ${row.name}`,
    empty: empty("No log receivers", "A receiver gets the tasks' output by OTLP over HTTP."),
    columns: [
      { title: "Receiver", sort: (row) => row.name, cell: (row) => h("b", null, row.name) },
      { title: "Logs of", cell: (row) => (row.cluster ? "all namespaces" : session.namespace) },
      { title: "URL", class: "wide", cell: (row) => h("span", { class: "mono" }, row.url) },
      { title: "State", cell: state },
      { title: "Lines sent", class: "number", cell: (row) => number(row.counts.sent_lines) },
      { title: "Buffered", class: "number", cell: (row) => bytes(row.counts.buffered_bytes) },
      { title: "Lines dropped", class: "number", cell: dropped },
      can("admin") && { title: "", class: "actions", cell: actions },
    ],
  });
  /** @type {() => Promise<Api.LogReceivers>} */
  const load = () => api.get("/v1/log-receivers", { signal });
  const render = (/** @type {Api.LogReceivers} */ { receivers, silent }) => [
    pageHeader("Log receivers", {
      subtitle: "Each machine forwards the output of its own tasks.",
      actions: can("admin") && action("New receiver", add, { kind: "primary", icon: "plus" }),
    }),
    silent.length > 0 && notice("warn", sentence(`the counts lack ${listed(silent)}, which did not respond`)),
    card(null, list(receivers)),
  ];
  live(root, signal, load, render, { everyMs: REFRESH_MS });
}
