// The overview: the apps, warnings, totals, the picture, the last hour and the lock group.

import { addressCard } from "../cluster/addresses.js";
import { appsCard } from "../cluster/apps.js";
import { followCluster, isUnseen } from "../cluster/overview.js";
import { isSilent } from "../cluster/paths.js";
import { picture } from "../cluster/picture.js";
import { forecastCard } from "../cluster/standing-forecast.js";
import { usageCharts } from "../cluster/usage.js";
import { api } from "../core/api.js";
import { h, keep, update } from "../core/dom.js";
import { bytes, cores, count, listed, number, partOf, percent, sentence } from "../core/format.js";
import { icon } from "../core/icons.js";
import { live } from "../core/live.js";
import { href } from "../core/router.js";
import { can } from "../core/session.js";
import { notice, prose } from "../core/states.js";
import { badge, card, chips, facts, link, pageHeader, stat } from "../core/widgets.js";

/** @typedef {import("../cluster/overview.js").Cluster} Cluster */

const WARNINGS_MAX = 10;

/** @type {import("../core/router.js").View} */
export function cluster({ root, signal }) {
  const actions =
    can("deployer") && h("a", { class: "button primary", href: href("/deploy") }, icon("upload"), "Deploy");
  const subtitle = h("span", null, "Live");
  const notices = h("div", { class: "stack notices" });
  const machines = h("div", { class: "stack" });
  root.append(pageHeader("Overview", { subtitle, actions }), notices, appsCard(signal), machines);

  const draw = picture("Machines and tasks");
  /** @type {HTMLElement[] | undefined} */
  let details;
  followCluster(machines, signal, (data) => {
    // What is wrong with the machines explains the states of the apps, so it stands above them.
    update(subtitle, `Live, as ${data.self?.name ?? "this peer"} sees it`);
    update(notices, unseen(data), silent(data));

    details ??= [
      keep(forecastCard(signal)),
      keep(usageCharts(signal)),
      keep(lockGroup(signal)),
      ...(can("cluster") ? [keep(addressCard(signal))] : []),
    ];
    return [h("div", { key: "warnings" }, warnings(data.warnings)), totals(data), draw(data.machines), details];
  });
}

/** @param {Cluster} cluster */
function unseen({ machines, self }) {
  const names = machines.filter(isUnseen).map(({ name }) => name);
  if (!names.length) return null;
  const seen = machines.length - names.length;
  const [they, their] = names.length === 1 ? ["It", "its"] : ["They", "their"];
  return notice(
    seen * 2 > machines.length ? "warn" : "bad",
    `${self?.name ?? "This peer"} cannot see ${listed(names, 20)}.`,
    `${they} may be down, or the network may be partitioned, in which case ${their} tasks can still be running. `,
    `This page covers the ${count(seen, "machine")} on this side. `,
    link("/machines", "Show the machines", { q: "unseen" }),
  );
}

/** @param {Cluster} cluster */
function silent({ machines, self }) {
  const names = machines.filter(isSilent).map(({ name }) => name);
  if (!names.length) return null;
  const headline = `The path from ${self?.name ?? "this machine"} to ${listed(names, 20)} is silent.`;
  return notice(
    "bad",
    headline,
    prose("Their tasks may not reach each other. `rialto doctor` gives the cause and the cure."),
  );
}

/** @param {string[]} all */
function warnings(all) {
  if (!all.length) return null;
  const items = all.slice(0, WARNINGS_MAX).map((text) => h("li", null, prose(sentence(text))));
  const rest = all.length > WARNINGS_MAX && h("li", null, prose("`rialto status` lists the others."));
  return notice("warn", count(all.length, "warning"), h("ul", null, items, rest));
}

/** @param {Cluster} cluster */
function totals({ machines, pending }) {
  const up = machines.filter(({ state }) => state !== "down");
  const running = up.reduce(
    (sum, { tasks }) => sum + tasks.filter(({ state }) => state === "running" || state === "unhealthy").length,
    0,
  );
  const apps = new Set(up.flatMap(({ tasks }) => tasks.map(({ app }) => app)));
  const waiting = Object.entries(pending);
  const share = (/** @type {"cpu" | "memory"} */ resource, /** @type {(value: number) => string} */ format) => {
    const sum = (/** @type {number} */ index) =>
      up.reduce((total, machine) => total + (machine[resource]?.[index] ?? 0), 0);
    return /** @type {const} */ ([percent(sum(0) / sum(1)), partOf(sum(0), sum(1), format)]);
  };
  const reasons = waiting
    .slice(0, 3)
    .map(([namespace], index) => [
      index ? ", " : "See why in ",
      link("/tasks", namespace, { namespace, state: "pending", system: 1 }),
    ]);
  const unreachable = machines.filter((machine) => isUnseen(machine) || isSilent(machine)).length;
  return h(
    "div",
    { class: "stats" },
    stat(
      "Machines",
      number(machines.length),
      unreachable ? h("span", { class: "toned bad" }, `${number(unreachable)} not reachable`) : "All reachable",
    ),
    stat("Running tasks", number(running), `In ${count(apps.size, "app")}`),
    stat(
      "Pending tasks",
      number(waiting.reduce((sum, [, tasks]) => sum + tasks, 0)),
      waiting.length ? reasons : "Nothing waits",
    ),
    stat("CPU allocated", ...share("cpu", cores)),
    stat("Memory allocated", ...share("memory", (mib) => bytes(mib * 2 ** 20))),
  );
}

/** @param {AbortSignal} signal */
function lockGroup(signal) {
  const root = h("div", { class: "stack lock-group" });
  /** @returns {Promise<Api.Locks>} */
  const load = () => api.get("/v1/locks", { signal });
  const render = (/** @type {Api.Locks} */ group) => [
    !group.quorum &&
      notice(
        "warn",
        "Locks and strict singletons wait for a majority of the voters.",
        "Other tasks are still scheduled.",
      ),
    !!group.unanswered?.length && notice("warn", "No voter answers.", "These are the last that this peer knew of."),
    facts([
      ["State", group.quorum ? badge("has a quorum", "ok") : badge("no quorum", "bad")],
      ["Leader", group.leader ?? "None"],
      ["Voters", group.voters.length > 0 && chips(group.voters)],
      ["Joining", group.learners.length > 0 && chips(group.learners)],
    ]),
  ];
  live(root, signal, load, render, { everyMs: 3000 });
  return card({ title: "Lock group", actions: link("/locks", "Show the locks") }, root);
}
