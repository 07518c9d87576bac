// The events of an app, newest first.

import { api, path } from "../core/api.js";
import { h } from "../core/dom.js";
import { live } from "../core/live.js";
import { empty, prose } from "../core/states.js";
import { table } from "../core/table.js";
import { badge, card, time } from "../core/widgets.js";
import { machineLink, plainReason } from "../workloads/tasks.js";

/** @param {HTMLElement} root @param {string} app @param {AbortSignal} signal */
export function eventsTab(root, app, signal) {
  const list = table({
    key: (/** @type {Api.AppEvent} */ event) => event.id,
    search: (event) => [event.what, event.subject, event.text, event.machine].join(" "),
    empty: empty("No events yet", "Deploys, placements and failures appear here."),
    columns: [
      { title: "Time", cell: (event) => time(event.at) },
      { title: "Event", cell: (event) => badge(event.what) },
      { title: "Subject", class: "wide", cell: (event) => event.subject },
      {
        title: "Details",
        cell: (event) => h("p", null, h("b", { class: "narrow" }, event.subject), prose(plainReason(event.text))),
      },
      { title: "Recorded by", class: "wide", cell: (event) => machineLink(event.machine) },
    ],
  });
  /** @type {() => Promise<Api.AppEvents>} */
  const load = () => api.get(path`/v1/apps/${app}/events`, { signal });
  live(root, signal, load, ({ events }) => card(null, list(events.toReversed())));
}
