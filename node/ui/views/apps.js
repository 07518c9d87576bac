// The list of apps.

import { api, listingQueries, path } from "../core/api.js";
import { h } from "../core/dom.js";
import { count, listed } from "../core/format.js";
import { icon } from "../core/icons.js";
import { live } from "../core/live.js";
import { href } from "../core/router.js";
import { can, session } from "../core/session.js";
import { empty } from "../core/states.js";
import { table } from "../core/table.js";
import { badge, card, link, pageHeader } from "../core/widgets.js";
import { detail, portChips, readiness, summarizeApp } from "../workloads/tasks.js";

/** @typedef {{app: Api.App} & ReturnType<typeof summarizeApp>} Row */

/** @type {import("../core/router.js").View} */
export function apps({ root, signal }) {
  const deploy = () =>
    can("deployer") && h("a", { class: "button primary", href: href("/deploy") }, icon("upload"), "Deploy an app");
  const names = (/** @type {Row} */ row) => row.services.map((service) => service.name);
  const list = table({
    key: (/** @type {Row} */ row) => row.app.app,
    search: (row) => [row.app.app, row.state, ...names(row), ...row.services.map(({ spec }) => spec.image)].join(" "),
    empty: empty(
      "This namespace has no apps",
      can("deployer") ? "Deploy a Compose file here, or with `rialto deploy`." : "Select another namespace.",
    ),
    columns: [
      {
        title: "App",
        sort: (row) => row.app.app,
        cell: ({ app }) => [
          link(path`/apps/${app.app}`, app.app),
          app.spec.single_run && detail("single run"),
          !!app.conflicts?.length && detail(h("span", { class: "warn toned" }, "conflicting changes")),
        ],
      },
      { title: "State", sort: (row) => row.state, cell: (row) => badge(row.state, row.tone) },
      { title: "Tasks", sort: (row) => row.wanted, cell: readiness },
      { title: "Services", class: "wide", cell: (row) => listed(names(row), 5) },
      { title: "Ports", class: "wide", cell: (row) => portChips(row.services.flatMap(({ spec }) => spec.ports ?? [])) },
    ],
  });
  const nextQuery = listingQueries();
  const load = async () => {
    const options = { query: nextQuery(), signal };
    /** @type {[Api.Apps, Api.Tasks]} */
    const [all, { tasks }] = await Promise.all([api.get("/v1/apps", options), api.get("/v1/tasks", options)]);
    const byApp = Map.groupBy(tasks, (row) => row.app);
    return all.apps.map((app) => ({ app, ...summarizeApp(app, byApp.get(app.app) ?? [], all.failed_runs) }));
  };
  live(root, signal, load, (rows) => [
    pageHeader("Apps", { subtitle: `${count(rows.length, "app")} in ${session.namespace}`, actions: deploy() }),
    card(null, list(rows)),
  ]);
}
