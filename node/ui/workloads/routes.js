// The columns that describe a route, for the list of routes and for an app's page.

import { h } from "../core/dom.js";
import { prose } from "../core/states.js";
import { badge, time } from "../core/widgets.js";
import { detail } from "./tasks.js";
import { serviceLinks } from "./users.js";

/** @param {Api.RouteRow} row */
export function routeKey({ app, service, host, path }) {
  return `${app}.${service} ${host}${path}`;
}

/** A link, unless the route is refused or has no single name. @param {Api.RouteRow} row */
export function routeAddress({ url, host, state }) {
  const canOpen = url.startsWith("https://") && !host.startsWith("*") && state !== "refused";
  return canOpen ? h("a", { href: url, target: "_blank", rel: "noreferrer" }, url) : url || host;
}

/** @param {Api.RouteRow} row */
function state({ state, ready_tasks: ready, reason }) {
  const shown =
    state === "ready" ? badge(`${ready} ready`, "ok") : badge(state, state === "refused" ? "bad" : undefined);
  return [shown, reason && detail(prose(reason))];
}

/** @param {Api.RouteRow} row */
function certificate({ certificate }) {
  if (!certificate) return "–";
  const { source, expires_at: expiry, problem } = certificate;
  return [
    problem ? badge(source, "warn") : source,
    expiry && detail(["expires ", time(expiry)]),
    problem && detail(prose(problem)),
  ];
}

/** @type {Array<import("../core/table.js").Column<Api.RouteRow>>} */
export const routeColumns = [
  { title: "URL", sort: (row) => row.url, cell: routeAddress, class: "addresses" },
  { title: "Service", class: "wide", cell: (row) => serviceLinks([`${row.app}/${row.service}`]) },
  { title: "State", sort: (row) => row.state, cell: state },
  { title: "Certificate", cell: certificate },
];
