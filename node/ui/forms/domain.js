// The form that gives a service a route for a domain.

import { api } from "../core/api.js";
import { field } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { notice, prose } from "../core/states.js";
import { changeDialog, targetOf } from "./change.js";
import { likelyPort, serviceOf, textInput } from "./controls.js";
import { forServices } from "./override.js";
import { failure, until } from "./result.js";

/** @param {Api.ServiceSpec | undefined} service */
const routesOf = (service) => service?.metadata?.options?.routes ?? [];

/** Refuses a route that would take something from the present ones. @param {Api.App} deployed @param {string} name @param {string} host */
function checkRoute(deployed, name, host) {
  // An override replaces the whole route of a host, with its password and its address filter.
  const routes = Object.values(deployed.spec.services ?? {}).flatMap(routesOf);
  if (routes.some((route) => route.host === host && (route.path ?? "/") === "/")) {
    throw failure(`The app already has a route for ${host}`, "Change it with Update.");
  }

  const isGuarded = (/** @type {Api.Route} */ route) => route.basic_auth || route.forward_auth || route.allow?.length;
  if (routesOf(serviceOf(deployed, name)).some(isGuarded)) {
    const message = `A plain route would bypass the access rules of the other routes of ${name}`;
    throw failure(message, "Add the route and its rules with Update.");
  }
}

/** A new route restarts no task, so nothing checks its port until the next start. @param {Api.ServiceSpec} service @param {number} port */
function portNote(service, port) {
  const known = [
    ...routesOf(service).map((route) => route.port),
    ...(service.ports ?? []).map((one) => one.container),
    ...(service.metadata?.expose ?? []).map((entry) => Number.parseInt(entry)),
  ];
  if (known.includes(port)) return null;

  const effect =
    "If its program does not listen there, the route answers with 502, and its next tasks become unhealthy.";
  return notice("warn", `The service does not declare the port ${port}.`, effect);
}

/** @param {string} host @param {Api.AcmeStatus} acme */
function certificateNote(host, { policy }) {
  const dns = `The DNS records of ${host} must lead to a machine of the cluster.`;
  if (policy) return notice("info", dns, "The cluster then obtains a certificate, if the name is public.");

  const cure = "Browsers do not trust its certificate until a cluster administrator runs `rialto route acme enable`.";
  return notice("info", dns, prose(cure));
}

/** A rollout can succeed although the proxies cannot serve its route. @param {import("./change.js").Target} target @param {string} host */
function awaitRoute({ app, namespace }, host) {
  return until(async () => {
    /** @type {{routes: Api.RouteRow[]}} */
    const { routes } = await api.get("/v1/routes", { query: { namespace, here: true } });
    const row = routes.find((one) => one.app === app && one.host === host && one.path === "/");
    if (row?.state === "refused") throw failure(`The route for ${host} is stored, but not served`, row.reason);
    if (row?.state === "unhealthy") throw failure(`The route for ${host} is stored, but its tasks are unhealthy`);
    return row !== undefined && row.state !== "starting";
  });
}

/** @param {Api.App} deployed @param {string} [preferred] The service to select. */
export function domainForm({ app, spec }, preferred) {
  const target = targetOf(app);
  const all = spec.services ?? {};
  const names = Object.keys(all);
  const first =
    preferred ?? names.find((name) => routesOf(all[name]).length) ?? names.find((name) => likelyPort(all[name]));

  const domain = textInput({ placeholder: "shop.example.com", inputmode: "url" });
  const service = h(
    "select",
    { oninput: () => (port.value = likelyPort(all[service.value])) },
    names.map((name) => h("option", { selected: name === first }, name)),
  );
  const port = textInput({ type: "number", min: 1, max: 65535, value: likelyPort(all[service.value]) });

  changeDialog(target, {
    title: "Add a domain",
    fields: [
      field("Domain", domain),
      field("Service", service),
      field("Port", port, "The port at which the service's program serves plain HTTP."),
    ],
    change: async (current) => {
      const host = domain.value.trim().toLowerCase();
      if (!/^[^\s/:]+\.[^\s/:.]+$/.test(host)) throw new Error("Enter only a host name, such as shop.example.com");
      checkRoute(current, service.value, host);

      const override = forServices([service.value], { "x-rialto": { routes: [{ host, port: port.valueAsNumber }] } });
      const acme = await api.get("/v1/routes/acme", { query: { namespace: target.namespace } });
      return {
        override,
        notes: [portNote(serviceOf(current, service.value), port.valueAsNumber), certificateNote(host, acme)],
        verify: () => awaitRoute(target, host),
        done: `The proxies route ${host} to ${app}.${service.value}. Open it to see whether the program answers.`,
      };
    },
  });
}
