// The card about the scheduled backups of the cluster and its volumes.

import { api } from "../core/api.js";
import { h } from "../core/dom.js";
import { bytes, count, duration, listed } from "../core/format.js";
import { live } from "../core/live.js";
import { prose } from "../core/states.js";
import { badge, card, facts } from "../core/widgets.js";

/**
 * The state of the backup that needs the most attention.
 * @param {Api.Status} status
 * @param {Api.FindingRow[]} findings
 */
function state({ backup }, findings) {
  const has = (/** @type {string} */ kind) => findings.some((finding) => finding.kind === kind);
  if (has("backup_failed")) return badge("failed or overdue", "bad");
  if (has("backup_missing")) return badge("incomplete", "warn");
  if (has("backup_unproven")) return badge("unproven", "warn");
  if (backup?.running_on) return badge(`running on ${backup.running_on}`, "info");
  if (!backup?.policy) return badge("the cluster's state has no backup", "warn");
  return backup.last ? badge("on schedule", "ok") : badge("scheduled");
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
  /** @returns {Promise<[Api.Status, Api.FindingList]>} */
  const load = () => Promise.all([api.get("/v1/status", { signal }), api.get("/v1/findings", { signal })]);
  const render = (/** @type {[Api.Status, Api.FindingList]} */ [status, { findings }]) => {
    const missing = findings.filter(({ kind }) => kind === "backup_missing").map(({ subject }) => subject);
    const { policy, last } = status.backup ?? {};
    const volumes = status.volume_backups ?? [];
    const age = last && `${duration(1000 * (last.age_seconds ?? 0))} ago, ${bytes(last.bytes ?? 0)}`;
    return card(
      { title: "The whole cluster" },
      facts([
        ["State", state(status, findings)],
        ["Without a backup", listed(missing, 5)],
        ["Volumes", volumeSummary(volumes)],
        ["Cluster's state", policy ? (age ?? "None yet") : prose("Not scheduled. `rialto backups enable` sets it up.")],
        ["Target", policy?.to],
        ["Schedule", policy?.schedule],
      ]),
    );
  };
  live(root, signal, load, render, { everyMs: 10000 });
  return root;
}
