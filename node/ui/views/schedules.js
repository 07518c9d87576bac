// The scheduled jobs of a namespace, with their last and next runs.

import { api, path } from "../core/api.js";
import { h } from "../core/dom.js";
import { count } from "../core/format.js";
import { live } from "../core/live.js";
import { session } from "../core/session.js";
import { empty } from "../core/states.js";
import { table } from "../core/table.js";
import { badge, card, link, pageHeader, time } from "../core/widgets.js";
import { detail, plainReason } from "../workloads/tasks.js";

const nameOf = (/** @type {Api.ScheduleRow} */ row) => `${row.app}.${row.service}`;

/** @param {Api.ScheduleRow} row */
function lastRun({ last_run: last, running }) {
  const open = running > 0 && badge("running", "info");
  if (!last) return open || "none yet";

  const failure = last.cancelled ? badge("cancelled") : badge("failed");
  const result = last.succeeded ? badge("succeeded", "ok") : failure;
  return [result, " ", time(last.ended_at), " ", open, last.reason && detail(plainReason(last.reason))];
}

/** @type {import("../core/router.js").View} */
export function schedules({ root, signal }) {
  const list = table({
    key: nameOf,
    search: (row) => `${nameOf(row)} ${row.cron}`,
    empty: empty("No schedules", 'Add `x-rialto: {schedule: "0 3 * * *"}` to a service, and it runs at those times.'),
    columns: [
      { title: "Job", sort: nameOf, cell: (row) => link(path`/apps/${row.app}`, nameOf(row)) },
      { title: "Schedule", cell: (row) => [h("code", null, row.cron), detail(row.time_zone || "UTC")] },
      { title: "Last run", cell: lastRun },
      {
        title: "Next run",
        sort: (row) => row.next_run ?? "",
        cell: (row) => (row.stopped ? badge("stopped") : time(row.next_run)),
      },
    ],
  });
  /** @type {() => Promise<Api.ScheduleList>} */
  const load = () => api.get("/v1/schedules", { signal });
  const render = (/** @type {Api.ScheduleList} */ { schedules: rows }) => [
    pageHeader("Schedules", { subtitle: `${count(rows.length, "schedule")} in ${session.namespace}` }),
    card(null, list(rows)),
  ];
  live(root, signal, load, render, { everyMs: 2000 });
}
