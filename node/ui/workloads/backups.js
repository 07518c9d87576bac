// The state of the scheduled backups of a volume and of an app.

import { path } from "../core/api.js";
import { h } from "../core/dom.js";
import { count, sentence } from "../core/format.js";
import { href } from "../core/router.js";
import { badge, time } from "../core/widgets.js";
import { detail } from "./tasks.js";

/** @param {Api.VolumeBackupStatus | null | undefined} backup */
export function backupState(backup) {
  if (!backup) return time(null);
  return [
    backup.succeeded_at ? time(backup.succeeded_at) : "none yet",
    backup.running && [" ", badge("running", "info")],
    backup.failed && [" ", badge("failed", "bad")],
    backup.overdue && [" ", badge("overdue", "warn")],
    backup.outdated && [" ", badge("outdated", "warn")],
    backup.failed && backup.error && detail(sentence(backup.error)),
  ];
}

/** The volumes that an app owns or mounts. @param {string} app @param {Api.VolumeDetails[]} volumes */
export function volumesOf(app, volumes) {
  const isOwn = (/** @type {string} */ name) => name.startsWith(`${app}/`);
  return volumes.filter((row) => row.state !== "given up" && [row.name, ...row.services].some(isOwn));
}

/** An app is only as safe as the volume with the oldest backup. @param {Api.VolumeDetails[]} volumes */
export function appBackupState(volumes) {
  if (!volumes.length) return h("span", { class: "muted" }, "no volumes");
  const backups = volumes.flatMap(({ backup }) => backup ?? []);
  if (!backups.length) return badge("not scheduled", "warn");

  const times = backups.map(({ succeeded_at: at }) => (at ? Date.parse(at) : 0));
  const oldest = Math.min(...times);
  const unscheduled = volumes.length - backups.length;
  return [
    oldest ? time(oldest) : badge("none yet", "warn"),
    backups.some((one) => one.running) && [" ", badge("running", "info")],
    backups.some((one) => one.failed) && [" ", badge("failed", "bad")],
    backups.some((one) => one.overdue) && [" ", badge("overdue", "warn")],
    backups.some((one) => one.outdated) && [" ", badge("outdated", "warn")],
    unscheduled > 0 && detail(h("span", { class: "warn toned" }, `${count(unscheduled, "volume")} without a backup`)),
  ];
}

/** Leads to the volume's app, whose volumes are backed up and restored together. @param {Api.VolumeRow} volume */
export function backupLink({ name, services }) {
  const app = [name, ...services].find((one) => one.includes("/"))?.split("/")[0];
  return app && h("a", { class: "button small", href: href(path`/apps/${app}`) }, "Back up or restore");
}
