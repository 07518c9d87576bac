// The card about the cluster's scheduled backup. It is absent while none is scheduled.

import { api } from "../core/api.js";
import { h } from "../core/dom.js";
import { bytes, duration } from "../core/format.js";
import { live } from "../core/live.js";
import { badge, card, facts } from "../core/widgets.js";

/** @param {Api.ClusterBackupStatus} status */
function state({ error, overdue, running_on: machine, last }) {
  if (error) return badge("failed", "bad");
  if (overdue) return badge("overdue", "warn");
  if (machine) return badge(`running on ${machine}`, "info");
  return last ? badge("up to date", "ok") : badge("scheduled");
}

/** @param {AbortSignal} signal */
export function backupCard(signal) {
  const root = h("div", { class: "backup" });
  /** @returns {Promise<Api.ClusterBackupStatus>} */
  const load = () => api.get("/v1/backup/schedule", { signal });
  const render = (/** @type {Api.ClusterBackupStatus} */ status) => {
    const { policy, last } = status;
    if (!policy) return null;
    const age = last && `${duration(1000 * (last.age_seconds ?? 0))} ago, ${bytes(last.bytes ?? 0)}`;
    return card(
      { title: "Backup" },
      facts([
        ["State", state(status)],
        ["Last backup", age ?? "None yet"],
        ["Target", policy.to],
        ["Schedule", policy.schedule],
      ]),
    );
  };
  live(root, signal, load, render, { everyMs: 10000 });
  return root;
}
