// The namespaces: what each is guaranteed, may use, holds and has borrowed.

import { api, path } from "../core/api.js";
import { field, formDialog } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { count, listed, percent } from "../core/format.js";
import { live } from "../core/live.js";
import { can, session } from "../core/session.js";
import { notice } from "../core/states.js";
import { action, badge, link, pageHeader } from "../core/widgets.js";
import { amount, resourceTitle } from "../workloads/amounts.js";

/** @type {Array<[resource: string, unit: string, size: number]>} The resources in the quota form. */
const FIELDS = [
  ["cpu_millis", "cores", 1000],
  ["memory_bytes", "GiB", 2 ** 30],
];
const QUOTAS = /** @type {const} */ (["guaranteed", "limit"]);

/** One resource of a namespace, on the scale of the cluster's capacity. @param {Api.UsageRow} row @param {string} resource @param {number} capacity */
function quotaBar(row, resource, capacity) {
  const [held, guaranteed, limit] = [row.allocated[resource] ?? 0, row.guaranteed[resource] ?? 0, row.limit[resource]];
  // Spare tasks count against the limit, but not against the guarantee.
  const spare = row.spare?.[resource] ?? 0;
  const [used, borrowed] = [row.used[resource], Math.max(0, held - spare - guaranteed)];
  const scale = Math.max(capacity, held, guaranteed, limit ?? 0) || 1;
  const part = (/** @type {string} */ name, /** @type {number} */ from, /** @type {number} */ size) =>
    h("i", { class: name, style: { left: `${(from / scale) * 100}%`, width: `${(size / scale) * 100}%` } });
  const figure = (/** @type {string} */ name, /** @type {number | undefined} */ value, none = "–") =>
    h("div", null, h("dt", null, name), h("dd", null, value === undefined ? none : amount(resource, value)));
  return h(
    "div",
    { class: "quota", key: resource },
    h("h3", null, resourceTitle(resource), h("small", null, `of ${amount(resource, capacity)}`)),
    h(
      "div",
      { class: "quota-bar", "aria-hidden": "true" },
      part("guaranteed", 0, guaranteed),
      part("held", 0, held - spare - borrowed),
      part("borrowed", guaranteed, borrowed),
      part("used", 0, Math.min(used ?? 0, scale)),
      limit !== undefined && part("limit", limit, 0),
    ),
    h(
      "dl",
      null,
      figure("Guaranteed", guaranteed || undefined, "none"),
      figure("Limit", limit, "none"),
      figure("Allocated", held),
      figure("Borrowed", borrowed || undefined),
      spare > 0 && figure("Spare", spare),
      figure("Used", used),
    ),
  );
}

/** Creates a namespace, or changes the quota of `row`. @param {Api.UsageRow} [row] */
function editQuota(row) {
  const inputs = QUOTAS.flatMap((quota) =>
    FIELDS.map(([resource, unit, size]) => {
      const value = row?.[quota][resource];
      const shown = value === undefined ? null : Number((value / size).toFixed(3));
      const input = h("input", { type: "number", min: 0, step: "any", placeholder: "none", value: shown });
      const label = `${resourceTitle(resource)} ${quota === "limit" ? "limit" : "guarantee"} (${unit})`;
      return { quota, resource, size, input, label };
    }),
  );
  const name = h("input", { required: true, autocomplete: "off" });
  const weight = h("input", { type: "number", min: 1, required: true, value: row?.weight ?? 1 });
  const submit = async () => {
    /** @type {Record<(typeof QUOTAS)[number], Record<string, number | null>>} */
    const quotas = { guaranteed: {}, limit: {} };
    for (const { quota, resource, size, input } of inputs.filter((one) => one.input.value !== one.input.defaultValue)) {
      quotas[quota][resource] = input.value ? Math.round(input.valueAsNumber * size) : null;
    }
    const body = { ...quotas, weight: weight.valueAsNumber };
    if (row) await api.patch(path`/v1/namespaces/${row.namespace}`, body);
    else await api.post("/v1/namespaces", { ...body, name: name.value.trim() });
    return row ? `Changed the quota of ${row.namespace}` : `Created the namespace ${name.value.trim()}`;
  };
  return formDialog({
    title: row ? `Quota of ${row.namespace}` : "New namespace",
    body: [
      !row && field("Name", name),
      h(
        "div",
        { class: "field-pairs" },
        inputs.map(({ label, input }) => field(label, input)),
      ),
      field("Weight", weight, "Its share relative to other namespaces that compete for capacity."),
    ],
    confirm: row ? "Save" : "Create",
    submit,
  });
}

/** @param {string} name */
function remove(name) {
  return formDialog({
    title: `Remove the namespace ${name}?`,
    body: h("p", null, "It must be empty. Its tokens lose access to it."),
    confirm: "Remove",
    danger: true,
    submit: async () => {
      await api.delete(path`/v1/namespaces/${name}`);
      return `Removed the namespace ${name}`;
    },
  });
}

/** @param {Api.UsageRow} row @param {Record<string, number>} capacity */
function namespaceCard(row, capacity) {
  const { namespace } = row;
  const named = Object.keys({ ...row.guaranteed, ...row.limit, ...row.allocated, ...row.used });
  const resources = new Set(["cpu_millis", "memory_bytes", ...named]);
  const isRemovable = namespace !== "default" && namespace !== session.namespace;
  return h(
    "section",
    { class: "card", key: namespace, "aria-label": namespace },
    h(
      "header",
      null,
      h(
        "div",
        { class: "row" },
        h("h2", null, link("/apps", namespace, { namespace })),
        h("small", null, `${percent(row.share)} dominant share · weight ${row.weight}`),
        row.hard && badge("hard limit", "info"),
        row.pending_tasks > 0 &&
          link("/tasks", badge(`${count(row.pending_tasks, "task")} pending`, "warn"), { namespace, state: "pending" }),
      ),
      can("cluster") &&
        h(
          "div",
          { class: "row" },
          action("Edit quota", () => editQuota(row), { small: true }),
          isRemovable &&
            action("", () => remove(namespace), { small: true, icon: "trash", title: `Remove ${namespace}` }),
        ),
    ),
    h(
      "div",
      { class: "columns" },
      [...resources].map((resource) => quotaBar(row, resource, capacity[resource] ?? 0)),
    ),
  );
}

/** @type {import("../core/router.js").View} */
export function namespaces({ root, signal }) {
  const legend = () =>
    Object.entries({
      guaranteed: "Guaranteed",
      held: "Allocated within the guarantee",
      borrowed: "Borrowed; others may reclaim it",
      used: "Measured use",
      limit: "Limit",
    }).map(([name, label]) => h("span", null, h("i", { class: name }), label));
  /** @type {() => Promise<Api.ClusterUsage>} */
  const load = () => api.get("/v1/usage", { query: { namespace: null }, signal });
  const render = (/** @type {Api.ClusterUsage} */ { namespaces, capacity, unanswered }) => [
    pageHeader("Namespaces", {
      subtitle: `${count(namespaces.length, "namespace")} and their part of the cluster`,
      actions: can("cluster") && action("New namespace", () => editQuota(), { kind: "primary", icon: "plus" }),
    }),
    !!unanswered?.length &&
      notice("warn", "The measured use is incomplete.", `No response from ${listed(unanswered)}.`),
    h("div", { class: "legend quota-legend" }, legend()),
    namespaces.map((row) => namespaceCard(row, capacity)),
  ];
  live(root, signal, load, render, { everyMs: 2000 });
}
