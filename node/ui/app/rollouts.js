// The unfinished rollouts of an app, with their controls.

import { api, changeId, path } from "../core/api.js";
import { h } from "../core/dom.js";
import { count, sentence } from "../core/format.js";
import { can } from "../core/session.js";
import { prose } from "../core/states.js";
import { action, badge, meter } from "../core/widgets.js";
import { cells } from "../workloads/tasks.js";

/** @typedef {keyof typeof COMMANDS} Command */

const COMMANDS = {
  promote: ["Promote", "Promoted"],
  pause: ["Pause", "Paused"],
  resume: ["Resume", "Resumed"],
  rollback: ["Roll back", "Rolling back"],
};
/** @type {Record<string, [label: string, tone: import("../core/states.js").Tone, commands: Command[]]>} */
const PHASES = {
  waiting: ["waiting for a dependency", "warn", ["rollback"]],
  going: ["rolling out", "info", ["pause", "rollback"]],
  canary: ["awaiting promotion", "warn", ["promote", "rollback"]],
  paused: ["paused", "warn", ["resume", "rollback"]],
  failed: ["failed", "bad", ["resume", "rollback"]],
  reverting: ["rolling back", "warn", []],
};

/** @param {import("../views/app.js").AppData} data */
export function rolloutCards({ app: { app }, rollouts, summary }) {
  /** @param {Api.RolloutRow} rollout */
  const one = ({ service, phase, updated, total, failed, back, reason }) => {
    const [label, tone, commands] = PHASES[phase] ?? [phase, "muted", []];
    const control = (/** @type {Command} */ command) => {
      const [title = "", done] = COMMANDS[command];
      const send = async () => {
        await api.post(path`/v1/apps/${app}/rollout`, { change: changeId(), service, action: command });
        return `${done} ${app}.${service}`;
      };
      return action(title, send, { small: true, kind: command === "promote" ? "primary" : undefined });
    };
    const progress = `${updated} of ${count(total, "task")} updated${failed ? `, ${failed} failed` : ""}`;
    const title = `${back ? "Rollback" : "Rollout"} of ${service}`;
    return h(
      "section",
      { class: `card rollout ${tone}`, key: `rollout ${service}`, "aria-label": title },
      h(
        "header",
        null,
        h(
          "div",
          { class: "row" },
          h("h2", null, title),
          badge(back && phase === "going" ? "rolling back" : label, tone),
        ),
        h("div", { class: "row" }, can("deployer") && commands.filter((it) => !back || it !== "rollback").map(control)),
      ),
      meter(updated, total, null, tone),
      h(
        "div",
        { class: "row" },
        cells(summary.services.find(({ name }) => name === service)?.tasks ?? []),
        h("small", null, progress, ". Hollow squares run the old revision."),
      ),
      reason && h("p", null, prose(sentence(reason))),
    );
  };
  return rollouts.filter((rollout) => rollout.phase !== "done").map(one);
}
