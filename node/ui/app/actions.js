// The buttons that change an app or one of its services.

import { api, changeId, path } from "../core/api.js";
import { field, formDialog } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { count } from "../core/format.js";
import { icon } from "../core/icons.js";
import { href, navigate } from "../core/router.js";
import { can } from "../core/session.js";
import { action, button } from "../core/widgets.js";
import { backupForm } from "../forms/backups.js";
import { domainForm } from "../forms/domain.js";
import { volumesOf } from "../forms/override.js";
import { variableForm } from "../forms/variable.js";
import { confirmRemoval } from "../workloads/remove.js";

/** @param {Api.App} deployed */
export function appActions({ app, spec }) {
  const sizes = Object.values(spec.services ?? {}).map((service) => service.replicas ?? 0);
  const isActive = sizes.some((replicas) => replicas > 0);
  return (
    can("deployer") && [
      sizes.includes(0) && action("Start", () => start(app), { icon: "start" }),
      isActive && action("Stop", () => stop(app), { icon: "stop" }),
      isActive && action("Restart", () => restart(app), { icon: "restart" }),
      action("Remove", () => remove(app), { icon: "trash", kind: "danger" }),
      h("a", { class: "button primary", href: href("/deploy", { app }) }, icon("upload"), "Update"),
    ]
  );
}

/** The buttons that open the forms for an app's settings. @param {Api.App} deployed */
export function settingActions(deployed) {
  if (!can("deployer") || deployed.spec.single_run) return null;
  return h(
    "div",
    { class: "row", key: "settings", role: "group", "aria-label": "Settings" },
    button("Change a variable", () => variableForm(deployed)),
    button("Add a domain", () => domainForm(deployed)),
    volumesOf(deployed).length > 0 && action("Set up backups", () => backupForm(deployed)),
  );
}

/** @param {string} app @param {string} service @param {Api.ServiceSpec} spec */
export function serviceActions(app, service, spec) {
  // The peer marks a server whose restart policy lets its tasks end.
  const isServer = "server" in (spec.metadata?.options ?? {});
  const isJob = spec.schedule || (!isServer && (spec.restart === "no" || spec.restart === "on-failure"));
  return (
    can("deployer") && [
      action("Scale", () => scale(app, service, spec), { small: true }),
      isJob
        ? action("Run now", () => dispatch(app, service), { small: true })
        : action("Restart", () => restart(app, service), { small: true, disabled: !spec.replicas }),
      spec.replicas
        ? action("Stop", () => stop(app, service), { small: true })
        : action("Start", () => start(app, service), { small: true }),
    ]
  );
}

/** @param {string} app @param {string} service @param {Api.ServiceSpec} spec */
function scale(app, service, { replicas = 0, mode, autoscale }) {
  const change = changeId();
  const input = h("input", { type: "number", name: "replicas", min: 0, required: true, value: replicas });
  let help = "0 stops the tasks and keeps the service.";
  if (mode === "global") help = "1 runs a task on every machine, and 0 stops them all.";
  if (autoscale) help = `The autoscaler keeps this service between ${autoscale.min} and ${autoscale.max} replicas.`;
  return formDialog({
    title: `Scale ${app}.${service}`,
    body: field("Replicas", input, help),
    confirm: "Scale",
    submit: async () => {
      await api.post(path`/v1/apps/${app}/scale`, { change, service, replicas: input.valueAsNumber });
      return `Scaling ${app}.${service} to ${count(input.valueAsNumber, "replica")}`;
    },
  });
}

/** @param {string} app @param {string} [service] */
function restart(app, service) {
  const [name, change] = [service ? `${app}.${service}` : app, changeId()];
  return formDialog({
    title: `Restart ${name}?`,
    body: h("p", null, "The tasks are replaced as in a rolling update."),
    confirm: "Restart",
    submit: async () => {
      await api.post(path`/v1/apps/${app}/restart`, undefined, { query: { change, service } });
      return `Restarting ${name}`;
    },
  });
}

/** @param {string} app @param {string} [service] */
function stop(app, service) {
  const [name, change] = [service ? `${app}.${service}` : app, changeId()];
  return formDialog({
    title: `Stop ${name}?`,
    body: h(
      "p",
      null,
      "Its tasks stop, and no schedule runs. Its named volumes stay, and Start restores its replicas.",
    ),
    confirm: "Stop",
    danger: true,
    submit: async () => {
      await api.post(path`/v1/apps/${app}/stop`, undefined, { query: { change, service } });
      return `Stopping ${name}`;
    },
  });
}

/** @param {string} app @param {string} [service] */
async function start(app, service) {
  const name = service ? `${app}.${service}` : app;
  /** @type {Api.Changed} */
  const done = await api.post(path`/v1/apps/${app}/start`, undefined, { query: { change: changeId(), service } });
  return done.changed ? `Starting ${name}` : `${name} has nothing to start`;
}

/** @param {string} app @param {string} service */
function dispatch(app, service) {
  const change = changeId();
  return formDialog({
    title: `Run ${app}.${service} now?`,
    body: h("p", null, "This starts one more run of the job."),
    confirm: "Run",
    submit: async () => {
      await api.post(path`/v1/apps/${app}/run`, { change, service });
      return `Started a run of ${app}.${service}`;
    },
  });
}

/** @param {string} app */
async function remove(app) {
  const change = changeId();
  const message = await confirmRemoval({
    kind: "app",
    name: app,
    effect: "Its tasks stop. Its volumes and secrets stay, and you can restore it from its history.",
    remove: () => api.delete(path`/v1/apps/${app}`, { query: { change } }),
  });
  if (message) navigate(href("/apps"));
  return message;
}
