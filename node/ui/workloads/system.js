// Tells the work that a peer starts for itself from that of users.

import { checkbox } from "../core/widgets.js";

/** The tasks and runs of a removed app have no definition left, so only the name that the peer drew identifies them. */
const DRAWN_NAME = /^(build|backup|drill|git|pool)-[0-9a-f]{12}(\.|$)/;

/** Whether an app, a task or a run belongs to a build, a backup, a drill, a Git fetch or a pool. @param {string} name */
export function isSystemName(name) {
  return DRAWN_NAME.test(name);
}

/** Whether a user has deployed the app, and it is no single run. @param {Api.App} app */
export function isDeployed({ app, spec }) {
  return !spec.single_run && !isSystemName(app);
}

/**
 * The switch that adds the hidden rows to a list. It is absent while it would change nothing.
 * @param {string} label @param {number} hidden @param {boolean} isOn @param {(isOn: boolean) => void} choose
 */
export function systemSwitch(label, hidden, isOn, choose) {
  return (hidden > 0 || isOn) && checkbox(`${label} (${hidden})`, isOn, choose);
}
