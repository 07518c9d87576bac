// The state of a volume's scheduled backup.

import { path } from "../core/api.js";
import { h } from "../core/dom.js";
import { sentence } from "../core/format.js";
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

/** Leads to the volume's app, whose volumes are backed up and restored together. @param {Api.VolumeRow} volume */
export function backupLink({ name, services }) {
  const app = [name, ...services].find((one) => one.includes("/"))?.split("/")[0];
  return app && h("a", { class: "button small", href: href(path`/apps/${app}`) }, "Back up or restore");
}
