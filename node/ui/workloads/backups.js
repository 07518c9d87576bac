// The state of a volume's scheduled backup.

import { sentence } from "../core/format.js";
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
    backup.failed && backup.error && detail(sentence(backup.error)),
  ];
}
