// Tells the work that a peer starts for itself from that of users.

import { api } from "../core/api.js";
import { checkbox } from "../core/widgets.js";

/** The tasks and runs of a removed app have no definition left, so only the name that the peer drew identifies them. */
const DRAWN_NAME = /^(build|backup|drill|git|pool)-[0-9a-f]{12}(\.|$)/;

/** Whether an app is a build, a backup, a drill, a Git fetch or a pool's call. @param {Api.App} app */
function hasSystemMark({ spec }) {
  return Object.values(spec.services ?? {}).some((service) => {
    const task = service.container?.network?.task ?? {};
    // The peer sends the mark of a drill, but the API's schema leaves it out.
    return Boolean(task.build || task.backup || task.provider) || "drill" in task;
  });
}

/**
 * Returns the test of whether the name of an app, a task or a run belongs to a peer's own work. A user's app can have
 * such a name too, for example `build-202701090230`.
 * @param {Api.App[]} apps
 */
export function systemNamesAmong(apps) {
  const ofUsers = new Set(apps.filter((app) => !hasSystemMark(app)).map(({ app }) => app));
  return (/** @type {string} */ name) => DRAWN_NAME.test(name) && !ofUsers.has(name.split(".")[0] ?? "");
}

/** Like {@link systemNamesAmong}. It reads the apps only if a name needs them. @param {string[]} names @param {AbortSignal} signal */
export async function loadSystemNames(names, signal) {
  if (!names.some((name) => DRAWN_NAME.test(name))) return systemNamesAmong([]);

  /** @type {Api.Apps} */
  const { apps } = await api.get("/v1/apps", { query: { cached: true }, signal });
  return systemNamesAmong(apps);
}

/** Whether a user has deployed the app, and it is no single run. @param {Api.App} app */
export function isDeployed(app) {
  return !app.spec.single_run && !hasSystemMark(app);
}

/**
 * The switch that adds the hidden rows to a list. It is absent while it would change nothing.
 * @param {string} label @param {number} hidden @param {boolean} isOn @param {(isOn: boolean) => void} choose
 */
export function systemSwitch(label, hidden, isOn, choose) {
  return (hidden > 0 || isOn) && checkbox(`${label} (${hidden})`, isOn, choose);
}
