// The card about the scheduled backups of the cluster and its volumes. It is absent while none is scheduled.

import { api } from "../core/api.js";
import { h } from "../core/dom.js";
import { bytes, count, duration } from "../core/format.js";
import { live } from "../core/live.js";
import { badge, card, facts } from "../core/widgets.js";

/**
 * The state of the backup that needs the most attention.
 * @param {Api.Status} status
 */
function state({ backup, volume_backups: volumes = [] }) {
  if (backup?.error || volumes.some(({ failed }) => failed)) return badge("failed", "bad");
  if (backup?.overdue || volumes.some(({ overdue }) => overdue)) return badge("overdue", "warn");
  if (volumes.some(({ succeeded_at: at }) => !at)) return badge("incomplete", "warn");
  if (backup?.running_on) return badge(`running on ${backup.running_on}`, "info");
  return !backup?.policy || backup.last ? badge("up to date", "ok") : badge("scheduled");
}

/** @param {Api.VolumeBackupStatus[]} volumes */
function volumeSummary(volumes) {
  const behind = volumes.filter(({ failed, overdue, succeeded_at: at }) => failed || overdue || !at);
  if (behind.length) return `${behind.length} of ${count(volumes.length, "volume")} without a current backup`;
  if (!volumes.length) return "None is backed up";
  const oldest = volumes.reduce((age, volume) => Math.max(age, volume.age_ms ?? 0), 0);
  return `${count(volumes.length, "volume")}, the oldest backup ${duration(oldest)} ago`;
}

/** @param {AbortSignal} signal */
export function backupCard(signal) {
  const root = h("div", { class: "backup" });
  /** @returns {Promise<Api.Status>} */
  const load = () => api.get("/v1/status", { signal });
  const render = (/** @type {Api.Status} */ status) => {
    const { policy, last } = status.backup ?? {};
    const volumes = status.volume_backups ?? [];
    if (!policy && !volumes.length) return null;
    const age = last && `${duration(1000 * (last.age_seconds ?? 0))} ago, ${bytes(last.bytes ?? 0)}`;
    return card(
      { title: "Backup" },
      facts([
        ["State", state(status)],
        ["Volumes", volumeSummary(volumes)],
        ["Cluster", policy ? (age ?? "None yet") : "Not scheduled"],
        ["Target", policy?.to],
        ["Schedule", policy?.schedule],
      ]),
    );
  };
  live(root, signal, load, render, { everyMs: 10000 });
  return root;
}
