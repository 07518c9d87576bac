// The identity providers and their rules.

import { api, path } from "../core/api.js";
import { field, formDialog } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { count, duration } from "../core/format.js";
import { live } from "../core/live.js";
import { session } from "../core/session.js";
import { redirectUri } from "../core/sign-on.js";
import { empty } from "../core/states.js";
import { table } from "../core/table.js";
import { action, card, chips, pageHeader } from "../core/widgets.js";
import { detail } from "../workloads/tasks.js";

/** @typedef {Api.SsoRuleRow & {provider: string}} Rule */

const ROLES = { viewer: "Viewer", deployer: "Deployer", admin: "Admin", cluster: "Cluster administrator" };

/** @param {Record<string, string>} labels @param {() => unknown} onchange */
function select(labels, onchange) {
  const options = Object.entries(labels).map(([value, label]) => h("option", { value }, label));
  return h("select", { onchange }, options);
}

function addProvider() {
  const text = () => h("input", { required: true, autocomplete: "off" });
  const [name, issuer, audience] = [text(), text(), text()];
  const secret = h("input", { type: "password", autocomplete: "off" });
  const users = select({ people: "People", ci: "CI jobs" }, () => (secret.disabled = users.value === "ci"));
  const root = h("textarea", { rows: 2, spellcheck: "false" });
  return formDialog({
    title: "New identity provider",
    body: [
      field("Name", name),
      field("Used by", users, `For people, register the redirect URI \`${redirectUri()}\` at the provider.`),
      field("Issuer URL", issuer),
      field("Client ID or audience", audience),
      field("Client secret", secret, "Leave it empty for a public client."),
      field("Private authority (PEM)", root, "Leave it empty if the provider has a public certificate."),
    ],
    confirm: "Add",
    submit: async () => {
      const ci = users.value === "ci";
      const spec = { issuer: issuer.value.trim(), audience: audience.value.trim(), ci, root: root.value || null };
      const client_secret = (!ci && secret.value.trim()) || null;
      await api.post("/v1/sso/providers", { name: name.value.trim(), spec, client_secret });
      return `Added the provider ${name.value.trim()}`;
    },
  });
}

/** Parses lines of the form NAME=VALUE. @param {string} text */
function parseClaims(text) {
  const claims = new Map();
  for (const line of text.split("\n").filter((line) => line.trim())) {
    const [, name, value] = /^\s*([^=]+?)\s*=\s*(.+?)\s*$/.exec(line) ?? [];
    if (!name || claims.has(name)) throw new Error("Write each claim once, as NAME=VALUE.");
    claims.set(name, value);
  }
  return Object.fromEntries(claims);
}

/** @param {string} provider */
function addRule(provider) {
  const claims = h("textarea", { required: true, rows: 3, placeholder: "groups=developers", spellcheck: "false" });
  const namespaces = h("input", { required: true, value: session.namespace });
  const role = select(ROLES, () => (namespaces.disabled = role.value === "cluster"));
  return formDialog({
    title: `New rule for ${provider}`,
    body: [
      field("Claims", claims, "One `NAME=VALUE` per line. All must match, and `*` stands for any text."),
      field("Role", role),
      field("Namespaces", namespaces, "Separate several with commas."),
    ],
    confirm: "Add",
    submit: async () => {
      const access = namespaces.disabled
        ? { cluster_admin: true }
        : { role: role.value, namespaces: namespaces.value.split(/[\s,]+/).filter(Boolean) };
      await api.post(path`/v1/sso/providers/${provider}/rules`, { claims: parseClaims(claims.value), ...access });
      return "Added the rule";
    },
  });
}

/** @param {string} what @param {string} route @param {string} effect */
function removal(what, route, effect) {
  const submit = async () => `Removed ${what} and revoked ${count((await api.delete(route)).revoked, "token")}`;
  const body = h("p", null, effect);
  const confirm = () => formDialog({ title: `Remove ${what}?`, body, confirm: "Remove", danger: true, submit });
  return action("", confirm, { small: true, kind: "danger", icon: "trash", title: `Remove ${what}` });
}

/** @type {import("../core/router.js").View} */
export function signOn({ root, signal }) {
  const providerList = table({
    key: (/** @type {Api.SsoProviderRow} */ row) => row.name,
    empty: empty("No identity providers", "Add one to let people or CI jobs sign in without a stored token."),
    columns: [
      { title: "Provider", cell: (row) => h("b", null, row.name) },
      { title: "Used by", cell: (row) => (row.spec.ci ? "CI jobs" : "People") },
      { title: "Issuer", class: "wide", cell: (row) => row.spec.issuer },
      { title: "Audience", class: "wide", cell: (row) => row.spec.audience },
      {
        title: "Tokens last",
        class: "wide",
        cell: ({ spec }) => (spec.ttl_seconds ? duration(spec.ttl_seconds * 1000) : "default"),
      },
      {
        title: "",
        class: "actions",
        cell: ({ name }) => [
          action("Add rule", () => addRule(name), { small: true }),
          removal(
            `provider ${name}`,
            path`/v1/sso/providers/${name}`,
            "This removes its rules and revokes its tokens.",
          ),
        ],
      },
    ],
  });
  const ruleList = table({
    key: (/** @type {Rule} */ row) => row.id,
    empty: empty("No rules", "Nobody can sign in until a rule gives them a role."),
    columns: [
      { title: "Provider", cell: (row) => row.provider },
      {
        title: "Claims",
        cell: ({ claims, warning }) => [
          chips(Object.entries(claims).map((pair) => pair.join("="))),
          warning && detail(`Warning: ${warning}`),
        ],
      },
      { title: "Role", cell: ({ access }) => (access.cluster_admin ? "cluster administrator" : access.role) },
      { title: "Namespaces", cell: ({ access }) => (access.cluster_admin ? "all" : chips(access.namespaces)) },
      {
        title: "",
        class: "actions",
        cell: ({ id }) =>
          removal(`rule ${id}`, path`/v1/sso/rules/${id}`, "This revokes the tokens that it may have given."),
      },
    ],
  });
  /** @type {() => Promise<Api.SsoProviders>} */
  const load = () => api.get("/v1/sso/providers", { signal });
  live(root, signal, load, ({ providers }) => [
    pageHeader("Single sign-on", {
      subtitle: "Rules give roles to the users of OpenID Connect providers",
      actions: action("New provider", addProvider, { kind: "primary", icon: "plus" }),
    }),
    card("Providers", providerList(providers)),
    card("Rules", ruleList(providers.flatMap(({ name, rules }) => rules.map((rule) => ({ ...rule, provider: name }))))),
  ]);
}
