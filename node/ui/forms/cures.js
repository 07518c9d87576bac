// The buttons that cure findings. The kind and the subject of a finding select its form. Its text is never executed.

import { api } from "../core/api.js";
import { field } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { bytes } from "../core/format.js";
import { href } from "../core/router.js";
import { can } from "../core/session.js";
import { prose } from "../core/states.js";
import { action } from "../core/widgets.js";
import { backupForm } from "./backups.js";
import { changeDialog, targetOf } from "./change.js";
import { likelyPort, serviceOf, textInput } from "./controls.js";
import { domainForm } from "./domain.js";
import { removeDeadMachine } from "./machine-removal.js";
import { forServices, forVolumes, isInstance, volumesOf } from "./override.js";
import { failure, until } from "./result.js";

/** @typedef {import("./override.js").Volume} Volume */
/** @typedef {[label: string, open: () => unknown]} Cure */

const MIB = 1 << 20;

/** @param {string} text */
const paragraph = (text) => h("p", null, prose(text));

/**
 * Opens the plan of a change to one service.
 * @param {string} app @param {string} service
 * @param {{title: string, intro: string, fields?: import("../core/dom.js").Child, done: string}} form
 * @param {() => import("./override.js").Mapping} keys
 */
function changeService(app, service, { intro, done, ...form }, keys) {
  changeDialog(targetOf(app), {
    ...form,
    intro: paragraph(intro),
    change: (current) => {
      serviceOf(current, service);
      return { override: forServices([service], keys()), done };
    },
  });
}

/** @param {string} app @param {string} service */
function enableRollback(app, service) {
  const form = {
    title: `Undo bad releases of ${service}`,
    intro: "If the tasks of a release fail, the cluster returns to the earlier release by itself.",
    done: `The cluster rolls back a bad release of ${app}.${service}.`,
  };
  changeService(app, service, form, () => ({ deploy: { update_config: { failure_action: "rollback" } } }));
}

/** @param {string} app @param {string} service @param {Api.ServiceSpec} spec */
function addHealthCheck(app, service, spec) {
  const port = textInput({ type: "number", min: 1, max: 65535, value: likelyPort(spec) });
  const path = textInput({ required: false, placeholder: "/healthz", pattern: "/.*" });
  const form = {
    title: `Add a health check to ${service}`,
    intro: "A task counts as ready only while it passes the check.",
    fields: [field("Port", port), field("HTTP path", path, "Without a path, the check only connects to the port.")],
    done: `${app}.${service} has a health check.`,
  };
  const url = () => (path.value ? `http://:${port.valueAsNumber}${path.value}` : `tcp://:${port.valueAsNumber}`);
  changeService(app, service, form, () => ({ "x-rialto": { health: url() } }));
}

/** @param {string} app @param {string} service */
async function reserveMemory(app, service) {
  const target = targetOf(app);
  /** @type {Api.Advice} */
  const { services } = await api.get("/v1/advice", { query: { namespace: target.namespace } });
  const advised = services.find((row) => row.app === app && row.service === service)?.recommended["memory_bytes"];

  const memory = textInput({ type: "number", min: 1, value: advised && Math.ceil(advised / MIB) });
  const help = advised ? `Its use so far suggests ${bytes(advised)}.` : "Its use has not been measured yet.";
  changeDialog(target, {
    title: `Reserve memory for ${service}`,
    intro: paragraph("The cluster places each task only on a machine that has this much memory free."),
    fields: field("Memory in MiB", memory, help),
    change: (current) => {
      serviceOf(current, service);
      const resources = { reservations: { memory: `${memory.valueAsNumber}m` } };
      return {
        override: forServices([service], { deploy: { resources } }),
        done: `Each task of ${app}.${service} reserves ${memory.valueAsNumber} MiB.`,
      };
    },
  });
}

/** @param {string} app @param {string} service @param {number} limit In bytes. */
function raiseMemory(app, service, limit) {
  const present = Math.ceil(limit / MIB);
  const memory = textInput({ type: "number", min: present + 1, value: 2 * present });
  const form = {
    title: `Raise the memory limit of ${service}`,
    intro: `The kernel kills a process when its task uses more than ${bytes(limit)}.`,
    fields: field("Limit in MiB", memory),
    done: `${app}.${service} has the higher limit.`,
  };
  const keys = () => ({ deploy: { resources: { limits: { memory: `${memory.valueAsNumber}m` } } } });
  changeService(app, service, form, keys);
}

/** @param {string} app @param {string} service */
function scheduleDrill(app, service) {
  const form = {
    title: "Test the backups weekly",
    intro: "A drill restores an isolated copy of the app from its backups, and checks that the copy becomes healthy.",
    done: `${app} has a weekly drill. This finding stays until a drill has passed.`,
  };
  changeService(app, service, form, () => ({ "x-rialto": { drill: { schedule: "@weekly" } } }));
}

/** A volume is converted after the rollout has ended. @param {import("./change.js").Target} target @param {Volume} volume */
function awaitMirror({ app, namespace }, volume) {
  return until(async () => {
    /** @type {[Api.Volumes, Api.FindingList]} */
    const [{ volumes }, { findings }] = await Promise.all([
      api.get("/v1/volumes", { query: { namespace } }),
      api.get("/v1/findings", { query: { namespace, app } }),
    ]);
    const rows = volumes.filter((row) => isInstance(volume, row));

    // A volume that is no mirror yet is degraded only if its conversion has failed.
    const isPlain = (/** @type {string} */ name) => rows.some((row) => row.name === name && !row.mirror);
    const obstacle = findings.find(({ kind, subject }) => kind === "volume_degraded" && isPlain(subject));
    if (obstacle) throw failure("The setting is stored, but the volume is not mirrored", obstacle.text);
    return rows.length > 0 && rows.every(({ mirror }) => mirror?.state === "healthy" && mirror.wanted > 1);
  });
}

/** @param {string} app @param {Volume} volume */
function mirror(app, volume) {
  const target = targetOf(app);
  changeDialog(target, {
    title: `Mirror ${volume.name}`,
    intro: paragraph(
      "A second machine gets every write, and takes over if the first one fails. The machine copies the data while " +
        "the tasks run, and then restarts them once. The plain volume is deleted 24 hours after the mirror is verified.",
    ),
    change: () => ({
      override: forVolumes([volume], () => ({ copies: 2 })),
      verify: async (report) => {
        report(`Waiting for the second copy of ${volume.name}…`);
        if (volume.isInUse) await awaitMirror(target, volume);
      },
      done: volume.isInUse
        ? `${volume.name} has two copies in sync.`
        : `The setting is stored. Start the app, and check that ${volume.name} gets its second copy.`,
    }),
  });
}

/** @param {string} app @param {Volume} volume */
function syncWrites(app, volume) {
  changeDialog(targetOf(app), {
    title: `Keep every write to ${volume.name}`,
    intro: paragraph("Each write then waits for the disks of all copies, which makes many small writes much slower."),
    change: () => ({
      override: forVolumes([volume], () => ({ sync: "always" })),
      done: `${volume.name} has \`sync: always\`.`,
    }),
  });
}

/** @param {Api.FindingRow} finding @param {Api.App} deployed @returns {Cure | undefined} */
function ofService({ kind, subject }, deployed) {
  const { app } = deployed;
  const found = Object.entries(deployed.spec.services ?? {}).find(([name]) => `${app}.${name}` === subject);
  if (!found) return;

  const [name, spec] = found;
  const limit = spec.limits?.["memory_bytes"];
  const hasRoutes = spec.metadata?.options?.routes?.length;
  if (kind === "no_rollback") return ["Undo bad releases", () => enableRollback(app, name)];
  if (kind === "no_reservation") return ["Reserve memory", () => reserveMemory(app, name)];
  if (kind === "no_health_check") return ["Add a check", () => addHealthCheck(app, name, spec)];
  if (kind === "no_https" && !hasRoutes) return ["Add a route", () => domainForm(deployed, name)];
  if (kind === "out_of_memory" && limit) return ["Raise the limit", () => raiseMemory(app, name, limit)];
}

/** @param {Api.FindingRow} finding @param {Api.App} deployed @returns {Cure | undefined} */
function ofVolume({ kind, subject, cure }, deployed) {
  const volume = volumesOf(deployed).find(({ name }) => name === subject);
  if (!volume) return;

  if (kind === "single_copy") return ["Mirror it", () => mirror(deployed.app, volume)];
  if (kind === "backup_missing" && !volume.options.backup?.to) {
    return ["Add a backup", () => backupForm(deployed, volume.name)];
  }
  // The setting does not help a program that confirms writes from its own memory. Such a finding names another cure.
  if (kind === "unflushed_writes" && cure.includes("`sync: always`")) {
    return ["Keep every write", () => syncWrites(deployed.app, volume)];
  }
}

/** @param {Api.FindingRow} finding @param {Api.App} deployed @returns {Cure | undefined} */
function ofApp({ kind }, { app, spec }) {
  const services = Object.entries(spec.services ?? {});
  if (kind !== "backup_unproven" || services.some(([, one]) => one.metadata?.options?.drill?.schedule)) return;

  const holder = services.find(([, one]) => !one.schedule && one.container?.mounts?.volumes?.some(({ name }) => name));
  return holder && ["Test weekly", () => scheduleDrill(app, holder[0])];
}

/**
 * The control that cures a finding, if the dashboard has one and the user's role allows it.
 * @param {Api.FindingRow} finding @param {Api.App} [deployed] The app whose findings are shown.
 */
export function cureButton(finding, deployed) {
  if (finding.kind === "machine_down") {
    return can("cluster") && action("Remove the machine", () => removeDeadMachine(finding.subject), { small: true });
  }
  if (finding.kind === "no_notification") {
    return can("admin") && h("a", { class: "button small", href: href("/notifications") }, "Add a target");
  }
  if (!deployed || !can("deployer")) return null;

  const cure = ofService(finding, deployed) ?? ofVolume(finding, deployed) ?? ofApp(finding, deployed);
  return cure && action(cure[0], async () => cure[1](), { small: true });
}
