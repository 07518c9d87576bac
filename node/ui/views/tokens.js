// Users' tokens: listing, creating and revoking.

import { api, path } from "../core/api.js";
import { dialog, field, formDialog } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { live, refresh } from "../core/live.js";
import { setQuery } from "../core/router.js";
import { can, session } from "../core/session.js";
import { empty, notice } from "../core/states.js";
import { table } from "../core/table.js";
import { action, badge, card, chips, copyable, pageHeader, segmented, time } from "../core/widgets.js";
import { detail } from "../workloads/tasks.js";

const DAY_SECONDS = 86_400;
const ROLES = {
  viewer: "Viewer: reads",
  deployer: "Deployer: also deploys and enters tasks",
  admin: "Admin: also manages tokens",
  cluster: "Cluster administrator: everything",
};

async function create() {
  const roles = Object.entries(ROLES).filter(([role]) => role !== "cluster" || can("cluster"));
  const user = h("input", { required: true, autocomplete: "off" });
  const role = h(
    "select",
    { onchange: () => (namespaces.disabled = role.value === "cluster") },
    roles.map(([value, label]) => h("option", { value }, label)),
  );
  const namespaces = h("input", { required: true, value: session.namespace });
  const days = h("input", { type: "number", min: 1, placeholder: "30" });
  /** @type {Api.IssuedToken | undefined} */
  const issued = await formDialog({
    title: "New token",
    body: [
      field("User", user),
      field("Role", role),
      field("Namespaces", namespaces, "Separate several with commas."),
      field("Valid for (days)", days),
    ],
    confirm: "Create",
    submit: () => {
      const access = namespaces.disabled
        ? { cluster_admin: true }
        : { role: role.value, namespaces: namespaces.value.split(/[\s,]+/).filter(Boolean) };
      const ttl_seconds = days.value ? days.valueAsNumber * DAY_SECONDS : null;
      return api.post("/v1/tokens", { user: user.value.trim(), ttl_seconds, ...access });
    },
  });
  if (!issued) return;
  dialog(`Token for ${issued.user}`, [
    notice("warn", "Copy it now.", "It is not shown again."),
    copyable(issued.token),
  ]);
}

/** @param {Api.TokenRow} token */
function revoke({ id, user }) {
  return formDialog({
    title: `Revoke the token of ${user}?`,
    body: [
      h("p", null, "Every peer rejects it from now on."),
      id === session.user?.token_id && notice("warn", "You are signed in with this token."),
    ],
    confirm: "Revoke",
    danger: true,
    submit: async () => {
      await api.delete(path`/v1/tokens/${id}`);
      return `Revoked the token of ${user}`;
    },
  });
}

/** @type {import("../core/router.js").View} */
export function tokens({ root, query, signal }) {
  let shown = query.get("show") ?? "active";
  const roleOf = (/** @type {Api.TokenRow} */ row) => (row.cluster_admin ? "cluster administrator" : row.role);
  const list = table({
    key: (/** @type {Api.TokenRow} */ row) => row.id,
    search: (row) => [row.user, row.id, roleOf(row), ...row.namespaces].join(" "),
    empty: empty("No tokens", "Create one for each person or program that uses this cluster."),
    columns: [
      {
        title: "User",
        sort: (row) => row.user,
        cell: (row) => [h("b", null, row.user), detail(h("span", { class: "mono" }, row.id.slice(0, 12)))],
      },
      { title: "Role", sort: roleOf, cell: roleOf },
      { title: "Namespaces", class: "wide", cell: (row) => (row.cluster_admin ? "all" : chips(row.namespaces)) },
      { title: "State", sort: (row) => row.state, cell: (row) => badge(row.state) },
      { title: "Expires", class: "wide", sort: (row) => row.expires_at, cell: (row) => time(row.expires_at) },
      {
        title: "Created",
        class: "wide",
        sort: (row) => row.created_at,
        cell: (row) => [time(row.created_at), detail(`by ${row.created_by}`)],
      },
      {
        title: "",
        class: "actions",
        cell: (row) => row.state === "active" && action("Revoke", () => revoke(row), { small: true }),
      },
    ],
  });
  const choose = (/** @type {string} */ value) => {
    shown = value;
    setQuery({ show: value === "all" ? value : null });
    refresh();
  };
  /** @type {Array<[string, string]>} */
  const choices = [
    ["active", "Active"],
    ["all", "All"],
  ];
  /** @type {() => Promise<Api.Tokens>} */
  const load = () => api.get("/v1/tokens", { query: { namespace: null, all: shown === "all" }, signal });
  live(root, signal, load, ({ tokens: rows }) => [
    pageHeader("Tokens", {
      subtitle: "A token names a user, a role and the namespaces in which it applies",
      actions: [
        segmented("Tokens", choices, shown, choose),
        action("New token", create, { kind: "primary", icon: "plus" }),
      ],
    }),
    card(null, list(rows)),
  ]);
}
