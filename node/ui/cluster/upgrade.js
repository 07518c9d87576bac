// The card about the latest upgrade. It is absent while there is none.

import { api } from "../core/api.js";
import { h } from "../core/dom.js";
import { live } from "../core/live.js";
import { table } from "../core/table.js";
import { action, badge, card, facts, time } from "../core/widgets.js";

/** @param {string} state The state of the upgrade or the stage of a machine. */
function stateBadge(state) {
  if (state === "complete" || state === "done") return badge(state, "ok");
  if (state === "stopped" || state === "failed") return badge(state, "bad");
  return badge(state, ["running", "restarting", "checking"].includes(state) ? "info" : "muted");
}

/** @param {AbortSignal} signal */
export function upgradeCard(signal) {
  const root = h("div", { class: "upgrade" });
  /** @type {(rows: Api.UpgradeMachineRow[]) => HTMLElement} */
  const machines = table({
    key: (row) => row.id,
    empty: null,
    columns: [
      { title: "Machine", cell: (row) => row.name },
      { title: "Stage", cell: (row) => [stateBadge(row.stage), !row.up && badge("down", "bad")] },
      { title: "Version", cell: (row) => row.version },
      { title: "Reason", cell: (row) => row.reason, class: "wide" },
    ],
  });
  const render = (/** @type {Api.UpgradeStatus} */ status) => {
    if (!status.id) return null;
    const label = status.state === "running" ? "Cancel the upgrade" : "Dismiss";
    return card(
      { title: "Upgrade", actions: action(label, () => api.delete("/v1/upgrade"), { small: true }) },
      facts([
        ["State", [stateBadge(status.state), status.detail && ` ${status.detail}`]],
        ["Packages", status.packages.join(", ")],
        ["Started", [time(status.started_at), ` by ${status.user}`]],
      ]),
      machines(status.machines),
    );
  };
  live(root, signal, () => api.get("/v1/upgrade", { signal }), render, { everyMs: 2000 });
  return root;
}
