// The apps of a namespace that follow a Git repository.

import { api, path } from "../core/api.js";
import { dialog, field, formDialog } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { count, duration } from "../core/format.js";
import { live } from "../core/live.js";
import { can, session } from "../core/session.js";
import { empty } from "../core/states.js";
import { table } from "../core/table.js";
import { action, badge, button, card, copyable, facts, link, pageHeader } from "../core/widgets.js";

/** @type {Record<string, Parameters<typeof badge>[1]>} */
const TONES = { fetching: "info", deploying: "info", synced: "ok", drifted: "warn", paused: "warn", failed: "bad" };

/** @param {Api.Commit | null | undefined} commit */
function commitOf(commit) {
  return commit && h("span", null, h("code", null, commit.id.slice(0, 12)), ` ${commit.subject}`);
}

/** @param {Api.SourceSpec} spec */
function followed({ commit, tag, branch }) {
  if (commit) return `(commit ${commit.slice(0, 12)})`;
  return tag ? `(tag ${tag})` : branch;
}

/** @param {Api.SourceSpec} spec */
async function togglePause(spec) {
  await api.put(path`/v1/sources/${spec.name ?? ""}`, { ...spec, paused: !spec.paused });
  return `${spec.paused ? "Resumed" : "Paused"} the source ${spec.name}`;
}

/** @param {string[]} texts */
function lines(texts) {
  return texts.length > 0 && texts.map((text) => h("div", null, text));
}

/** Adds a source, or changes `existing`. @param {Api.SourceSpec} [existing] */
function edit(existing) {
  const input = (/** @type {string | null | undefined} */ value, required = false) =>
    h("input", { required, value: value ?? "", autocomplete: "off", spellcheck: "false" });
  const [name, repo] = [input(existing?.name, true), input(existing?.repo, true)];
  const [branch, directory] = [input(existing?.branch ?? "main", true), input(existing?.path)];
  const [secret, webhookSecret] = [input(existing?.secret), input(existing?.webhook_secret)];
  const hosts = h("textarea", { rows: 2, spellcheck: "false" }, existing?.known_hosts);
  return formDialog({
    title: existing ? `Change the source ${existing.name}` : "New source",
    body: [
      !existing && field("App", name, "An existing app of this name is updated."),
      field("Repository", repo, "An `https` or `ssh` URL without a password."),
      field("Branch", branch),
      field("Directory", directory, "It holds the Compose file and all files that it uses."),
      field("Credentials", secret, "The name of a secret with `TOKEN`, `USER:TOKEN` or an SSH private key."),
      field("Host keys", hosts, "For SSH, the output of `ssh-keyscan`."),
      field("Webhook secret", webhookSecret, "The name of the secret that webhooks are signed with."),
    ],
    confirm: "Save and deploy",
    submit: async () => {
      const spec = {
        ...existing,
        name: name.value.trim(),
        repo: repo.value.trim(),
        branch: branch.value.trim(),
        path: directory.value.trim(),
        secret: secret.value.trim() || null,
        webhook_secret: webhookSecret.value.trim() || null,
        known_hosts: hosts.value.trim() || null,
      };
      await (existing ? api.put(path`/v1/sources/${spec.name}`, spec) : api.post("/v1/sources", spec));
      return `Saved the source ${spec.name}`;
    },
  });
}

/** @param {string} name */
function sync(name) {
  return formDialog({
    title: `Sync ${name}?`,
    body: h("p", null, "The latest commit is deployed again. That undoes manual changes."),
    confirm: "Sync",
    submit: () => api.post(path`/v1/sources/${name}/sync`).then(() => `Deploying ${name} again`),
  });
}

/** @param {string} name */
function remove(name) {
  return formDialog({
    title: `Remove the source ${name}?`,
    body: h("p", null, "The app keeps running, but no longer follows the repository."),
    confirm: "Remove",
    danger: true,
    submit: () => api.delete(path`/v1/sources/${name}`).then(() => `Removed the source ${name}`),
  });
}

/** @param {Api.SourceRow} row */
function details({ spec, commit, head, machine, webhook, warnings, notes }) {
  dialog(
    `Source ${spec.name}`,
    facts([
      ["Repository", spec.repo],
      ["Branch", followed(spec)],
      ["Directory", spec.path],
      ["Commit", commitOf(commit)],
      ["Latest commit", head?.id !== commit?.id && commitOf(head)],
      ["Polled", `every ${duration(spec.interval_ms ?? 0)} by ${machine}`],
      ["Webhook path", webhook && copyable(webhook)],
      ["Variables", lines(Object.keys({ ...spec.variables, ...spec.secret_variables }))],
      ["Warnings", lines(warnings)],
      ["Notes", lines(notes ?? [])],
    ]),
  );
}

/** @type {import("../core/router.js").View} */
export function sources({ root, signal }) {
  const actions = (/** @type {Api.SourceRow} */ row) => {
    const name = row.spec.name ?? "";
    return [
      button("Details", () => details(row), { small: true }),
      can("deployer") && [
        action("Sync", () => sync(name), { small: true }),
        action(row.spec.paused ? "Resume" : "Pause", () => togglePause(row.spec), { small: true }),
        action("Change", () => edit(row.spec), { small: true }),
        action("", () => remove(name), { small: true, kind: "danger", icon: "trash", title: `Remove ${name}` }),
      ],
    ];
  };
  const list = table({
    key: (/** @type {Api.SourceRow} */ row) => row.spec.name ?? "",
    search: (row) => [row.spec.name, row.spec.repo, row.state].join(" "),
    empty: empty("No sources", "A source keeps an app equal to a branch. `rialto source create` creates one."),
    columns: [
      { title: "App", cell: ({ spec }) => link(path`/apps/${spec.name ?? ""}`, h("b", null, spec.name)) },
      { title: "State", sort: (row) => row.state, cell: (row) => badge(row.state, TONES[row.state]) },
      { title: "Commit", cell: (row) => commitOf(row.commit) },
      { title: "Branch", class: "wide", cell: (row) => followed(row.spec) },
      { title: "Build", cell: ({ build }) => build && link(path`/apps/${build}/logs`, build) },
      { title: "Error or drift", cell: (row) => lines([row.waiting ?? [], row.error ?? [], row.drift].flat()) },
      { title: "", class: "actions", cell: actions },
    ],
  });
  /** @type {() => Promise<Api.Sources>} */
  const load = () => api.get("/v1/sources", { signal });
  const render = (/** @type {Api.Sources} */ { sources: rows }) => [
    pageHeader("Sources", {
      subtitle: `${count(rows.length, "source")} in ${session.namespace}`,
      actions: can("deployer") && action("New source", () => edit(), { kind: "primary", icon: "plus" }),
    }),
    card(null, list(rows)),
  ];
  live(root, signal, load, render, { everyMs: 2000 });
}
