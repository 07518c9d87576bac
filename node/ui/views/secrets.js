// The names of a namespace's secrets. No response of the API contains a value.

import { api, path } from "../core/api.js";
import { field, formDialog } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { count } from "../core/format.js";
import { live } from "../core/live.js";
import { can, session } from "../core/session.js";
import { empty } from "../core/states.js";
import { table } from "../core/table.js";
import { action, card, pageHeader, time } from "../core/widgets.js";
import { toBase64 } from "../workloads/bytes.js";
import { confirmRemoval } from "../workloads/remove.js";
import { serviceLinks } from "../workloads/users.js";

/** Sets a new secret, or replaces the value of `existing`. @param {string} [existing] */
function set(existing) {
  const name = h("input", { required: true, value: existing, autocomplete: "off" });
  const value = h("textarea", { required: true, rows: 4, autocomplete: "off", spellcheck: "false" });
  return formDialog({
    title: existing ? `Replace the secret ${existing}` : "New secret",
    body: [
      !existing && field("Name", name, "`APP/NAME` for one app, or `NAME` for a secret that apps share."),
      field("Value", value, "Running tasks keep the old value until their app is deployed or restarted."),
    ],
    confirm: "Save",
    submit: async () => {
      const body = { value: toBase64(new TextEncoder().encode(value.value)) };
      /** @type {{remarks?: string[]}} */
      const { remarks = [] } = await api.put(path`/v1/secrets/${name.value.trim()}`, body);
      return [`Set the secret ${name.value.trim()}`, ...remarks].join(". ");
    },
  });
}

/** @param {string} name */
function remove(name) {
  const effect = "Its value cannot be recovered, and a task that needs it cannot start.";
  return confirmRemoval({ kind: "secret", name, effect, remove: () => api.delete(path`/v1/secrets/${name}`) });
}

/** @type {import("../core/router.js").View} */
export function secrets({ root, signal }) {
  const actions = (/** @type {Api.SecretRow} */ { name }) => [
    action("Replace", () => set(name), { small: true }),
    action("", () => remove(name), { small: true, kind: "danger", icon: "trash", title: `Remove ${name}` }),
  ];
  const list = table({
    key: (/** @type {Api.SecretRow} */ row) => row.name,
    search: (row) => [row.name, ...row.services].join(" "),
    empty: empty("No secrets", "A deploy sets the `secrets` of its Compose file. `rialto secret create` adds others."),
    columns: [
      { title: "Secret", sort: (row) => row.name, cell: (row) => h("b", null, row.name) },
      { title: "Used by", cell: (row) => serviceLinks(row.services) },
      { title: "Set", class: "wide", sort: (row) => row.set_at, cell: (row) => time(row.set_at) },
      can("deployer") && { title: "", class: "actions", cell: actions },
    ],
  });
  /** @type {() => Promise<Api.Secrets>} */
  const load = () => api.get("/v1/secrets", { signal });
  live(root, signal, load, ({ secrets: rows }) => [
    pageHeader("Secrets", {
      subtitle: `${count(rows.length, "secret")} in ${session.namespace}. Only tasks can read their values.`,
      actions: can("deployer") && action("New secret", () => set(), { kind: "primary", icon: "plus" }),
    }),
    card(null, list(rows)),
  ]);
}
