// Shows the command that forwards a port. A browser cannot listen on one.

import { dialog } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { session } from "../core/session.js";
import { copyable } from "../core/widgets.js";

/** @param {Api.TaskRow} row */
export function portForwardDialog({ task, ports }) {
  const port = ports.find((one) => one.protocol === "tcp")?.container || "PORT";
  const namespace = session.namespace === "default" ? "" : ` --namespace ${session.namespace}`;
  dialog(`Reach ${task} from your computer`, [
    h("p", null, "This command listens on a local port, and connects it to the same TCP port in the task."),
    copyable(`rialto${namespace} port-forward ${task} ${port}`),
  ]);
}
