// The card with which the overview starts: the apps of the selected namespace.

import { api, listingQueries } from "../core/api.js";
import { h } from "../core/dom.js";
import { byName, count } from "../core/format.js";
import { live } from "../core/live.js";
import { can, session } from "../core/session.js";
import { empty } from "../core/states.js";
import { card, link } from "../core/widgets.js";
import { appRows, appTable } from "../workloads/apps.js";
import { isDeployed } from "../workloads/system.js";

const SHOWN_MAX = 8;
/** With more apps than this, the card asks only for the tasks of those that it shows. */
const RANKED_MAX = 100;
const EVERY_MS = 2000;

/** @param {import("../workloads/apps.js").AppRow} row */
function urgency({ tone }) {
  return ["warn", "bad"].indexOf(tone);
}

/** @param {AbortSignal} signal */
export function appsCard(signal) {
  const root = h("div", { class: "stack" });
  const next = can("deployer") ? "Deploy a Compose file here, or with `rialto deploy`." : "Select another namespace.";
  const list = appTable(signal, { empty: empty(`The namespace ${session.namespace} has no apps`, next) });
  const nextQuery = listingQueries();

  const load = async () => {
    const query = nextQuery();
    /** @type {Api.Apps} */
    const all = await api.get("/v1/apps", { query, signal });
    const deployed = all.apps.filter(isDeployed).sort((a, b) => byName(a.app, b.app));

    const isRanked = deployed.length <= RANKED_MAX;
    const apps = isRanked ? deployed : deployed.slice(0, SHOWN_MAX);
    const filters = isRanked ? [{}] : apps.map(({ app }) => ({ app }));
    /** @type {Api.Tasks[]} */
    const answers = await Promise.all(
      filters.map((filter) => api.get("/v1/tasks", { query: { ...query, ...filter }, signal })),
    );

    const tasks = answers.flatMap((answer) => answer.tasks);
    const rows = appRows(apps, tasks, all.failed_runs).sort((a, b) => urgency(b) - urgency(a));
    return { rows, total: deployed.length, isRanked };
  };

  const render = (/** @type {Awaited<ReturnType<typeof load>>} */ { rows, total, isRanked }) => {
    const hidden = rows.slice(SHOWN_MAX).filter((row) => urgency(row) >= 0).length;
    const actions = total > SHOWN_MAX && [
      !isRanked && h("small", null, `These are the first ${SHOWN_MAX} by name.`),
      hidden > 0 && h("small", { class: "bad toned" }, `${count(hidden, "more app has", "more apps have")} a problem.`),
      link("/apps", `Show all ${count(total, "app")}`),
    ];
    return card({ title: "Apps", actions }, list(rows.slice(0, SHOWN_MAX)));
  };
  live(root, signal, load, render, { everyMs: EVERY_MS });
  return root;
}
