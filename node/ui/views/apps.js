// The list of apps.

import { api, listingQueries } from "../core/api.js";
import { h } from "../core/dom.js";
import { count } from "../core/format.js";
import { icon } from "../core/icons.js";
import { live } from "../core/live.js";
import { href, setQuery } from "../core/router.js";
import { can, session } from "../core/session.js";
import { empty } from "../core/states.js";
import { card, pageHeader } from "../core/widgets.js";
import { appRows, appTable } from "../workloads/apps.js";
import { isDeployed, systemSwitch } from "../workloads/system.js";

/** @type {import("../core/router.js").View} */
export function apps({ root, query, signal }) {
  let withSystem = query.has("system");
  const choose = (/** @type {boolean} */ isOn) => {
    withSystem = isOn;
    setQuery({ system: isOn ? 1 : null });
    view.redraw();
  };
  const next = can("deployer") ? "Deploy a Compose file here, or with `rialto deploy`." : "Select another namespace.";
  const list = appTable(signal, { empty: empty("This namespace has no apps", next), hasFilter: true });

  const nextQuery = listingQueries();
  const load = async () => {
    const options = { query: nextQuery(), signal };
    /** @type {[Api.Apps, Api.Tasks]} */
    const [all, { tasks }] = await Promise.all([api.get("/v1/apps", options), api.get("/v1/tasks", options)]);
    return appRows(all.apps, tasks, all.failed_runs);
  };

  const view = live(root, signal, load, (rows) => {
    const deployed = rows.filter(({ app }) => isDeployed(app));
    const actions = [
      systemSwitch("Single runs, builds and drills", rows.length - deployed.length, withSystem, choose),
      can("deployer") && h("a", { class: "button primary", href: href("/deploy") }, icon("upload"), "Deploy an app"),
    ];
    return [
      pageHeader("Apps", { subtitle: `${count(deployed.length, "app")} in ${session.namespace}`, actions }),
      card(null, list(withSystem ? rows : deployed)),
    ];
  });
}
