// The controls that change a machine.

import { api, path } from "../core/api.js";
import { field, formDialog } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { can } from "../core/session.js";
import { action, button } from "../core/widgets.js";
import { removeMachine } from "../forms/machine-removal.js";
import { drainDialog, forceDrainDialog } from "./drain.js";

/** The label in which a peer reports its builder's version. Users cannot change it. */
export const BUILDAH = "node.platform.buildah";

/** The names of the labels that users see. @param {Api.MachineRow} machine */
function labelNames(machine) {
  return Object.keys(machine.labels).filter((name) => name !== BUILDAH);
}

/** A machine's labels as `NAME=VALUE`. @param {Api.MachineRow} machine */
export function labelsOf(machine) {
  return labelNames(machine).map((name) => `${name}=${machine.labels[name]}`);
}

/** @param {Api.MachineRow} machine @param {{small?: boolean}} [options] */
export function machineActions(machine, options) {
  if (!can("cluster") || machine.state === "left") return null;

  // Only the machine itself can write its record, so a dead one can only be removed.
  if (machine.state === "down") return [action("Remove", () => removeMachine(machine), { ...options, kind: "danger" })];

  const undrain = async () => {
    await api.post(path`/v1/machines/${machine.id}/undrain`);
    return `${machine.name} accepts tasks again`;
  };
  return [
    button("Labels", () => editLabels(machine), options),
    machine.state === "draining" && action("Force drain", () => forceDrainDialog(machine), options),
    machine.state === "draining"
      ? action("End drain", undrain, options)
      : action("Drain", () => drainDialog(machine), options),
  ];
}

/** @param {Api.MachineRow} machine */
function editLabels(machine) {
  const text = h("textarea", { name: "labels", rows: 6, spellcheck: "false" }, labelsOf(machine).join("\n"));
  const submit = async () => {
    const lines = text.value
      .split("\n")
      .map((line) => line.trim())
      .filter(Boolean);
    const invalid = lines.find((line) => line.indexOf("=") < 1);
    if (invalid) throw new Error(`The line "${invalid}" is not of the form NAME=VALUE`);
    const wanted = new Map(lines.map((line) => [line.slice(0, line.indexOf("=")), line.slice(line.indexOf("=") + 1)]));
    // Send only the differences, so that another user's change to another label survives.
    const names = [...new Set([...labelNames(machine), ...wanted.keys()])];
    const changed = names.filter((name) => wanted.get(name) !== machine.labels[name]);
    const labels = Object.fromEntries(changed.map((name) => [name, wanted.get(name) ?? null]));
    if (changed.length) await api.patch(path`/v1/machines/${machine.id}/labels`, { labels });
  };
  const body = field("Labels", text, "One `NAME=VALUE` per line. Placement constraints select machines by them.");
  return formDialog({ title: `Labels of ${machine.name}`, body, confirm: "Save", submit });
}
