// The images of a namespace.

import { ApiError, api, path, stream } from "../core/api.js";
import { dialog, field, formDialog } from "../core/dialog.js";
import { h, update } from "../core/dom.js";
import { bytes, count, listed } from "../core/format.js";
import { live } from "../core/live.js";
import { can, session } from "../core/session.js";
import { ifKnown, sidePerRow } from "../core/side.js";
import { empty } from "../core/states.js";
import { table } from "../core/table.js";
import { action, card, chips, facts, meter, pageHeader } from "../core/widgets.js";
import { confirmRemoval } from "../workloads/remove.js";
import { detail } from "../workloads/tasks.js";
import { serviceLinks } from "../workloads/users.js";

/** @typedef {Api.ImageRow & {services: string[]}} Row */

function pull() {
  const name = h("input", { required: true, class: "mono", placeholder: "nginx:alpine", autocomplete: "off" });
  const progress = h("div");
  const submit = async () => {
    /** @type {Map<string, Api.LayerRow>} */
    const layers = new Map();
    const sum = (/** @type {"bytes" | "bytes_total"} */ key) => [...layers.values()].reduce((a, b) => a + b[key], 0);
    for await (const line of stream(path`/v1/images/${name.value.trim()}/pull`, { method: "POST" })) {
      if (line.failed) throw new ApiError(0, line.failed);
      if (line.pulled) return `Pulled ${line.pulled.name}`;
      layers.set(line.layer.digest, line.layer);
      update(
        progress,
        meter(sum("bytes"), sum("bytes_total"), `${bytes(sum("bytes"))} of ${bytes(sum("bytes_total"))}`),
      );
    }
    throw new Error("The connection closed before the pull ended");
  };
  const help = "This peer pulls it. Other machines fetch it when a task needs it.";
  return formDialog({ title: "Pull an image", body: [field("Image", name, help), progress], confirm: "Pull", submit });
}

/** @param {Row} row */
async function inspect({ name }) {
  /** @type {Api.ImageDetail} */
  const { digest, machines, says: config } = await api.get(path`/v1/images/${name}`);
  const code = (/** @type {string | null | undefined} */ text) => text && h("code", null, text);
  const list = (/** @type {string[]} */ values) => values.length > 0 && chips(values);
  const content = facts([
    ["Digest", code(digest)],
    ["Command", code([...config.entrypoint, ...config.command].join(" "))],
    ["User", code(config.user)],
    ["Directory", code(config.working_dir)],
    ["Ports", list(config.exposed_ports)],
    ["Volumes", list(config.volumes)],
    ["Labels", list(Object.entries(config.labels).map((pair) => pair.join("=")))],
    ["Layers", config.layers.length],
    ["Machines", listed(machines, 30)],
  ]);
  dialog(name, content, { wide: true });
}

/** @param {Row} row */
function remove({ name }) {
  return confirmRemoval({
    kind: "image",
    name,
    effect: "This removes it from all machines. An image that no registry has must then be imported again.",
    remove: (force) => api.delete(path`/v1/images/${name}`, { query: { force } }),
  });
}

/** An image that no service names may still be needed, for example by a rollback. @param {Api.Dependents} found */
function otherUses({ dependents, warnings }) {
  const names = listed(dependents.map(({ name }) => name));
  return [names || h("span", { class: "muted" }, "no current service"), warnings.map((text) => detail(text))];
}

/** @type {import("../core/router.js").View} */
export function images({ root, signal }) {
  /** @type {(name: string, signal: AbortSignal) => Promise<Api.Dependents>} */
  const loadDependents = (name, signal) => api.get("/v1/dependents", { query: { kind: "image", name }, signal });
  const dependents = sidePerRow(signal, loadDependents, () => view.redraw());
  const users = (/** @type {Row} */ row) =>
    row.services.length ? serviceLinks(row.services) : ifKnown(dependents(row.name, row.digest), otherUses);
  const actions = (/** @type {Row} */ row) => [
    action("Details", () => inspect(row), { small: true }),
    can("deployer") &&
      action("", () => remove(row), { small: true, kind: "danger", icon: "trash", title: `Remove ${row.name}` }),
  ];
  const list = table({
    key: (/** @type {Row} */ row) => `${row.name} ${row.digest}`,
    search: (row) => [row.name, row.digest, ...row.services].join(" "),
    empty: empty(
      "No images",
      "A deploy pulls the images that it needs. `rialto image import` adds one without a registry.",
    ),
    columns: [
      {
        title: "Image",
        sort: (row) => row.name,
        cell: (row) => [h("b", null, row.name), detail(h("span", { class: "mono" }, row.digest.slice(0, 19)))],
      },
      { title: "Size", class: "number", sort: (row) => row.bytes, cell: (row) => bytes(row.bytes) },
      { title: "Machines", class: "wide", sort: (row) => row.machines.length, cell: (row) => listed(row.machines, 4) },
      { title: "Used by", cell: users },
      { title: "", class: "actions", cell: actions },
    ],
  });
  const load = async () => {
    /** @type {[Api.Images, Api.Apps]} */
    const [stored, { apps }] = await Promise.all([
      api.get("/v1/images", { signal }),
      api.get("/v1/apps", { query: { cached: true }, signal }),
    ]);
    const users = apps.flatMap(({ app, spec }) =>
      Object.entries(spec.services ?? {}).map(([name, service]) => ({ name: `${app}/${name}`, service })),
    );
    const plain = (/** @type {string} */ image) => image.replace(/:latest$/, "");
    const byImage = Map.groupBy(users, ({ service }) => plain(service.image));
    return stored.images.map((row) => ({
      ...row,
      services: (byImage.get(plain(row.name)) ?? []).map(({ name }) => name),
    }));
  };
  const render = (/** @type {Row[]} */ rows) => [
    pageHeader("Images", {
      subtitle: `${count(rows.length, "image")} in ${session.namespace}`,
      actions: can("deployer") && action("Pull an image", pull, { kind: "primary", icon: "plus" }),
    }),
    card(null, list(rows)),
  ];
  const view = live(root, signal, load, render, { everyMs: 2000 });
}
