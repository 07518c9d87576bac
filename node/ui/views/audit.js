// The audit log of a namespace, or of the whole cluster.

import { api } from "../core/api.js";
import { field, formDialog } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { count } from "../core/format.js";
import { live, refresh } from "../core/live.js";
import { can, session } from "../core/session.js";
import { empty, notice } from "../core/states.js";
import { table } from "../core/table.js";
import { action, badge, card, pageHeader, segmented, time } from "../core/widgets.js";
import { detail } from "../workloads/tasks.js";

const LIMIT = 500;
/** Each request searches all machines. */
const EVERY_MS = 10_000;
/** @type {Record<Api.AuditResult, "ok" | "info" | "warn" | "bad" | "muted">} */
const TONES = { ok: "ok", started: "info", refused: "warn", failed: "bad", disconnected: "muted" };

/** @param {number} current */
function setRetention(current) {
  const days = h("input", { type: "number", required: true, min: 1, max: 3650, value: current });
  return formDialog({
    title: "Retention of the audit log",
    body: [field("Days", days, "It applies to all namespaces. Older entries are deleted.")],
    confirm: "Save",
    submit: async () => {
      await api.put("/v1/audit/retention", { days: Number(days.value) });
      return `Entries are kept for ${count(Number(days.value), "day")}`;
    },
  });
}

/** @type {import("../core/router.js").View} */
export function audit({ root, signal }) {
  const chosen = { scope: can("cluster") ? "all" : "namespace", result: "" };
  /** @param {keyof typeof chosen} name @param {string} label @param {Array<[string, string]>} options */
  const choice = (name, label, options) =>
    segmented(label, options, chosen[name], (value) => {
      chosen[name] = value;
      refresh();
    });
  const list = table({
    key: (/** @type {Api.AuditEntry} */ row) => row.id,
    search: (row) => [row.user, row.address, row.namespace, row.action, row.target, row.result, row.detail].join(" "),
    empty: empty("No entries", "Changes, sessions and refused requests appear here."),
    columns: [
      { title: "When", cell: (row) => time(row.at) },
      { title: "User", cell: (row) => h("b", null, row.user ?? "–") },
      { title: "From", class: "wide", cell: (row) => `${row.address} at ${row.machine}` },
      can("cluster") && { title: "Namespace", class: "wide", cell: (row) => row.namespace ?? "–" },
      { title: "Action", cell: (row) => row.action },
      { title: "Target", cell: (row) => [row.target, row.detail && detail(row.detail)] },
      { title: "Result", cell: (row) => [badge(row.result, TONES[row.result]), row.count > 1 && ` × ${row.count}`] },
    ],
  });
  /** @type {() => Promise<Api.AuditLog>} */
  const load = async () => {
    const { scope, result } = chosen;
    const query = { limit: LIMIT, all: scope === "all", result: result || null };
    const log = await api.get("/v1/audit", { query, signal });
    // The user may have chosen again meanwhile.
    return scope === chosen.scope && result === chosen.result ? log : load();
  };
  const render = (/** @type {Api.AuditLog} */ { entries, unanswered, retention_days: days }) => [
    pageHeader("Audit log", {
      subtitle:
        `Entries are kept for ${count(days, "day")}.` +
        (entries.length === LIMIT ? ` These are the last ${LIMIT}; the command rialto audit lists more.` : ""),
      actions: [
        can("cluster") &&
          choice("scope", "Scope", [
            ["all", "Everything"],
            ["namespace", session.namespace],
          ]),
        choice("result", "Result", [
          ["", "All"],
          ["failed", "Failed"],
          ["refused", "Refused"],
        ]),
        can("cluster") && action("Retention", () => setRetention(days)),
      ],
    }),
    unanswered.length > 0 &&
      notice("warn", `No answer from ${unanswered.join(", ")}.`, "The list has the copies that other machines keep."),
    card(null, list([...entries].reverse())),
  ];
  live(root, signal, load, render, { everyMs: EVERY_MS });
}
