// The volumes of an app, and its backups, restores and drills.

import { ApiError, api, path, stream } from "../core/api.js";
import { dialog, field, formDialog } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { duration } from "../core/format.js";
import { can } from "../core/session.js";
import { prose } from "../core/states.js";
import { table } from "../core/table.js";
import { action, card, copyable, link } from "../core/widgets.js";
import { backupState, volumesOf } from "../workloads/backups.js";
import { copyList, volumeState } from "../workloads/copies.js";
import { machineLink } from "../workloads/tasks.js";

/** The most notes that a dialog shows. */
const NOTES_MAX = 50;

/**
 * Sends a request about an app, and returns its notes and the value of its last line, which must be `expected`.
 * @param {string} route @param {string} expected @param {unknown} [body]
 */
async function perform(route, expected, body) {
  /** @type {string[]} */
  const notes = [];
  for await (const line of stream(route, { method: "POST", body })) {
    if (line.failed) throw new ApiError(500, line.failed);
    if (line[expected]) return { notes, result: line[expected] };
    if (line.note && notes.length < NOTES_MAX) notes.push(line.note);
  }
  throw new Error("the connection ended before the result was known");
}

const paragraphs = (/** @type {string[]} */ notes) => notes.map((note) => h("p", null, prose(note)));

/** @param {string} app */
export async function backUp(app) {
  const { notes, result } = await perform(path`/v1/apps/${app}/backups`, "saved");
  dialog(`Backed up ${app}`, paragraphs([...notes, `The backup has the ID ${result.id}.`]));
}

/** @param {string} app */
export async function drill(app) {
  const { notes, result } = await perform(path`/v1/apps/${app}/drill`, "passed", {});
  dialog(
    `The drill of ${app} passed`,
    paragraphs([...notes, `The copy was healthy after ${duration(result.took_ms)}.`]),
  );
}

/** Shows the plan of the chosen backup, and restores exactly that one. @param {string} app */
export async function restore(app) {
  /** @type {Api.AppBackups} */
  const { backups } = await api.get(path`/v1/apps/${app}/backups`);
  const whole = backups.filter(({ missing }) => !missing.length).reverse();
  const choices = whole.map(({ id, taken_at: at }) =>
    h("option", { value: id }, `${new Date(at).toLocaleString()} (${id})`),
  );
  const select = h(
    "select",
    { name: "from" },
    choices,
    h("option", { value: "volumes" }, "The newest backup of each volume"),
  );
  const route = path`/v1/apps/${app}/restore`;
  const plan = await formDialog({
    title: `Restore ${app}`,
    body: field("Backup", select),
    confirm: "Show the plan",
    submit: (values) => perform(route, "planned", { from: values.get("from"), dry_run: true }),
  });
  if (!plan) return;
  const done = await formDialog({
    title: `Stop ${app} and replace its data?`,
    body: paragraphs(plan.notes),
    confirm: "Restore",
    danger: true,
    submit: () => perform(route, "restored", { from: plan.result.from }),
  });
  const undo = done?.result.undo;
  if (done) dialog(`Restored ${app}`, undo && [h("p", null, "This command undoes the restore:"), copyable(undo)]);
}

/** Returns the function that renders the card. @param {string} app */
export function volumesCard(app) {
  const list = table({
    key: (/** @type {Api.VolumeDetails} */ row) => row.id,
    empty: null,
    columns: [
      { title: "Volume", cell: ({ name }) => link("/volumes", name, { q: name }) },
      { title: "State", cell: volumeState },
      {
        title: "Machine",
        class: "wide",
        cell: (row) => (row.mirror ? copyList(row.mirror) : machineLink(row.machine)),
      },
      { title: "Backup", cell: (row) => (row.backup ? backupState(row.backup) : "not scheduled") },
    ],
  });
  return (/** @type {Api.VolumeDetails[]} */ volumes) => {
    const own = volumesOf(app, volumes);
    const options = { small: true, disabled: !own.some((row) => row.backup) };
    const actions = can("deployer") && [
      action("Back up", () => backUp(app), options),
      action("Restore", () => restore(app), options),
      action("Drill", () => drill(app), options),
    ];
    return own.length > 0 && card({ title: "Volumes", actions }, list(own));
  };
}
