// The lock group, and the locks and elections of a namespace.

import { api, path } from "../core/api.js";
import { formDialog } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { bytes, count, duration, listed, number } from "../core/format.js";
import { live } from "../core/live.js";
import { can } from "../core/session.js";
import { empty, errorState, notice } from "../core/states.js";
import { table } from "../core/table.js";
import { action, badge, card, pageHeader, stat } from "../core/widgets.js";
import { detail } from "../workloads/tasks.js";

/** @param {Api.LockEntry} entry */
function who(entry) {
  return entry.value || `session ${entry.session}`;
}

/** @param {Api.LockEntry} entry */
function lease({ left_ms, ttl_seconds }) {
  if (!ttl_seconds) return "none";
  return typeof left_ms === "number" ? `${duration(left_ms)} of ${ttl_seconds} s left` : `${ttl_seconds} s`;
}

/** @param {string} name @param {Api.LockEntry} holder */
function breakLock(name, holder) {
  return formDialog({
    title: `Break the lock ${name}?`,
    body: h("p", null, `This ends the session of ${who(holder)}, who may keep working until it notices.`),
    confirm: "Break",
    danger: true,
    submit: async () => {
      // The token keeps this from evicting a successor.
      await api.delete(path`/v1/locks/queues/${name}`, { query: { token: holder.token } });
      return `Broke the lock ${name}`;
    },
  });
}

/** @type {import("../core/router.js").View} */
export function locks({ root, signal }) {
  const list = table({
    key: (/** @type {Api.LockQueue} */ row) => row.name,
    search: (row) => `${row.name} ${row.holder?.value}`,
    empty: empty("No lock is held", "Locks from `rialto locks run`, `rialto elect` and strict singletons appear here."),
    columns: [
      { title: "Lock", sort: (row) => row.name, cell: (row) => h("b", null, row.name) },
      { title: "Holder", cell: ({ holder }) => holder && [who(holder), detail(`fencing token ${holder.token}`)] },
      { title: "Lease", class: "wide", cell: ({ holder }) => holder && lease(holder) },
      {
        title: "Waiting",
        class: "wide",
        sort: (row) => row.waiting.length,
        cell: (row) => listed(row.waiting.map(who), 3) || "–",
      },
      can("deployer") && {
        title: "",
        class: "actions",
        cell: ({ name, holder }) => holder && action("Break", () => breakLock(name, holder), { small: true }),
      },
    ],
  });
  const load = async () => {
    /** @type {Api.Locks} */
    const group = await api.get("/v1/locks", { signal });
    /** @type {Api.LockQueues | Error | null} */
    const held = group.quorum ? await api.get("/v1/locks/queues", { signal }).catch((error) => error) : null;
    return { group, held };
  };
  live(root, signal, load, ({ group, held }) => [
    pageHeader("Locks", { status: group.quorum ? badge("quorum", "ok") : badge("no quorum", "bad") }),
    !group.quorum &&
      notice(
        "bad",
        "This peer cannot reach a majority of the voters.",
        "Locks, elections and strict singletons wait, and all other scheduling continues. Bring the voters back.",
      ),
    !!group.unanswered?.length &&
      notice("warn", "No voter answers.", "The voters and the numbers below are only what this peer last knew."),
    h(
      "div",
      { class: "stats" },
      stat("Leader", group.leader ?? "none", `term ${number(group.term)}`),
      stat("Voters", group.voters.length, [
        listed(group.voters),
        group.learners.length > 0 && `; joining: ${listed(group.learners)}`,
      ]),
      stat("Keys", number(group.keys), `${bytes(group.bytes)}, ${count(group.leases, "lease")}`),
      stat("Revision", number(group.revision), "the latest fencing token"),
    ),
    held && card(null, held instanceof Error ? errorState(held) : list(held.queues)),
  ]);
}
