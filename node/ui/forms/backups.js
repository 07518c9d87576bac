// The form that gives the volumes of an app a scheduled backup.
//
// It never changes a secret, because the cluster may have the only copy of a password. It uses one, or creates one.

import { api, changeId } from "../core/api.js";
import { field } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { notice, prose } from "../core/states.js";
import { copyable } from "../core/widgets.js";
import { changeDialog, targetOf } from "./change.js";
import { checkboxes, showFields, textArea, textInput } from "./controls.js";
import { forVolumes, isInstance, volumesOf } from "./override.js";
import { failure, until } from "./result.js";

/** @typedef {import("./override.js").Volume} Volume */

/** The secret and the retention that `rialto check --patch` writes too. */
const SECRET = "rialto-backup";
const KEEP = { daily: 7, weekly: 4, monthly: 6 };

/** The file in which the user keeps a secret. @param {string} key */
const fileOf = (key) => `${key.replace(/^rialto-/, "")}.env`;

/** A volume's own backup. @param {Volume} volume */
const policyOf = ({ options: { backup } }) => (backup && !backup.disabled ? backup : undefined);

/** The name in the namespace of the secret of a volume's backup. @param {string} app @param {Volume} volume */
function secretOf(app, volume) {
  const named = policyOf(volume)?.secret;
  return named && ("own" in named ? `${app}/${named.own}` : named.shared.name);
}

/** @param {string} namespace @returns {Promise<string[]>} */
async function secretNames(namespace) {
  /** @type {Api.Secrets} */
  const { secrets } = await api.get("/v1/secrets", { query: { namespace } });
  return secrets.map((secret) => secret.name);
}

/** @param {string} namespace @param {Volume[]} volumes */
async function storedVolumes(namespace, volumes) {
  /** @type {Api.Volumes} */
  const list = await api.get("/v1/volumes", { query: { namespace } });
  return list.volumes.filter((row) => volumes.some((volume) => isInstance(volume, row)));
}

/** The fields of a new secret. Those for the target's credentials depend on its kind. */
function credentialFields() {
  const password = textInput({ class: "mono", value: changeId() });
  const s3 = { AWS_ACCESS_KEY_ID: textInput(), AWS_SECRET_ACCESS_KEY: textInput({ type: "password" }) };
  const sftp = { SSH_PRIVATE_KEY: textArea({ required: true }), SSH_KNOWN_HOSTS: textArea({ required: true }) };
  const groups = {
    s3: h(
      "fieldset",
      { class: "stack" },
      field("Access key ID", s3.AWS_ACCESS_KEY_ID),
      field("Secret access key", s3.AWS_SECRET_ACCESS_KEY),
    ),
    sftp: h(
      "fieldset",
      { class: "stack" },
      field("SSH private key", sftp.SSH_PRIVATE_KEY, "It must have no passphrase."),
      field("Known hosts", sftp.SSH_KNOWN_HOSTS, "The output of `ssh-keyscan HOST`."),
    ),
  };
  const help = "Your browser has generated it. If the target has backups of these volumes, enter their password.";

  /** @param {[string, {value: string}]} entry */
  const line = ([name, control]) => {
    const value = control.value.trim();
    if (value.includes("'")) throw new Error(`${name} must not contain a single quote`);
    return `${name}='${value}'\n`;
  };
  return {
    element: h("fieldset", { class: "stack" }, field("Password", password, help), groups.s3, groups.sftp),
    /** @param {string} to */
    adapt(to) {
      for (const [kind, group] of Object.entries(groups)) showFields(group, to.startsWith(`${kind}:`));
    },
    /** The content of the secret. */
    text() {
      const all = { RESTIC_PASSWORD: password, ...(!groups.s3.hidden && s3), ...(!groups.sftp.hidden && sftp) };
      return Object.entries(all).map(line).join("");
    },
  };
}

/** The part of a change that creates a secret under a free name. @param {string} app @param {string[]} taken @param {string} text */
function newSecret(app, taken, text) {
  let suffix = "";
  for (let number = 2; taken.includes(`${app}/${SECRET}${suffix}`); number += 1) suffix = `-${number}`;
  const key = SECRET + suffix;
  const file = fileOf(key);

  const advice =
    "Nobody can read the backups without it, and no page shows it again. Store these lines in a password manager, " +
    `and as \`${file}\` next to your Compose file. Keep that file out of Git and out of your images.`;
  return {
    key,
    declaration: { secrets: { [key]: { file } } },
    files: [{ path: file, text }],
    notes: h(
      "div",
      { class: "lasting" },
      notice("warn", "Keep the password outside the cluster.", prose(advice)),
      copyable(text),
    ),
    consent: "I have stored the password",
  };
}

/**
 * The part of a change that refers to a secret, and leaves its value alone.
 * @param {Api.App} deployed @param {string} name
 * @returns {{key: string, declaration: import("./override.js").Mapping}}
 */
function existingSecret(deployed, name) {
  const { app } = deployed;
  if (!name.startsWith(`${app}/`)) {
    const key = `existing-${name}`;
    return { key, declaration: { secrets: { [key]: { name, external: true } } } };
  }

  // The definition declares a secret that a backup already uses. Another one keeps its value while its file is absent.
  const key = name.slice(app.length + 1);
  const isDeclared = volumesOf(deployed).some((volume) => secretOf(app, volume) === name);
  return { key, declaration: isDeclared ? {} : { secrets: { [key]: { file: fileOf(key) } } } };
}

/**
 * Waits until each volume has a backup at its new target, because only a backup proves the target and the credentials.
 * @param {string} namespace @param {Volume[]} volumes @param {Api.VolumeDetails[]} before
 * @param {import("./result.js").Report} report
 */
function awaitBackups(namespace, volumes, before, report) {
  return until(async () => {
    const rows = await storedVolumes(namespace, volumes);
    for (const { id, name, backup } of rows) {
      const earlier = before.find((row) => row.id === id)?.backup;
      const isNews = backup?.failed_at !== earlier?.failed_at || backup?.error !== earlier?.error;
      if (backup?.failed && !backup.running && isNews) {
        throw failure(`The settings are stored, but the backup of ${name} has failed`, backup.error);
      }
    }

    const waiting = rows.find(({ backup }) => !backup?.succeeded_at || backup.outdated || backup.failed);
    report(`Waiting for the first backup${waiting ? ` of ${waiting.name}` : ""}…`);
    return rows.length >= volumes.length && !waiting;
  });
}

/** @param {Api.App} deployed @param {string} [only] The volume to select. */
export async function backupForm(deployed, only) {
  const { app } = deployed;
  const target = targetOf(app);
  const all = volumesOf(deployed);
  const [secrets, stored] = await Promise.all([secretNames(target.namespace), storedVolumes(target.namespace, all)]);

  // A volume may also have its namespace's backup, or have opted out.
  const lacksBackup = (/** @type {Volume} */ volume) =>
    !volume.options.backup && !stored.some((row) => row.backup && isInstance(volume, row));
  const suggested = only ? [only] : all.filter(lacksBackup).map((volume) => volume.name);
  const names = all.map((volume) => volume.name);
  const volumes = checkboxes("Volumes", names, (name) => suggested.includes(name));

  const present = all.map(policyOf).find(Boolean);
  const used = [...all.map((volume) => secretOf(app, volume)), `${app}/${SECRET}`];
  const preferred = used.find((name) => name && secrets.includes(name));
  const offered = secrets.filter((name) => name.startsWith(`${app}/`) || !name.includes("/"));

  const credentials = credentialFields();
  const adapt = () => {
    showFields(credentials.element, !secret.value);
    credentials.adapt(to.value.trim());
  };
  const to = textInput({ value: present?.to, oninput: adapt });
  const schedule = textInput({ value: present?.schedule || "@daily" });
  const secret = h(
    "select",
    { oninput: adapt },
    h("option", { value: "" }, "Create a secret"),
    offered.map((name) => h("option", { value: name, selected: name === preferred }, `Use the secret ${name}`)),
  );
  adapt();

  /**
   * The secrets that this dialog has stored, by their content. Another attempt after a wrong target uses the same one.
   * @type {Map<string, ReturnType<typeof existingSecret>>}
   */
  const created = new Map();

  changeDialog(target, {
    title: "Set up backups",
    fields: [
      volumes.element,
      field("Target", to, "`s3:https://HOST/BUCKET`, `sftp:USER@HOST:PATH`, or a directory that every machine mounts."),
      field("Schedule", schedule, "`@daily`, `@hourly`, or a cron expression in UTC."),
      field("Credentials", secret),
      credentials.element,
    ],
    change: async (current) => {
      const selected = volumes.selected();
      const chosen = volumesOf(current).filter((volume) => selected.includes(volume.name));
      if (chosen.length < selected.length) throw new Error(`The app ${app} has lost a selected volume`);

      const text = secret.value ? "" : credentials.text();
      const earlier = created.get(text);
      const existing = earlier ? `${app}/${earlier.key}` : secret.value;
      const { key, declaration, ...rest } = existing
        ? existingSecret(current, existing)
        : newSecret(app, await secretNames(target.namespace), text);
      const settings = { to: to.value.trim(), schedule: schedule.value.trim(), secret: key };
      // Another retention would delete backups that the user has chosen to keep.
      const hadBackup = (/** @type {Volume} */ volume) =>
        policyOf(volume) || stored.some((row) => row.backup && isInstance(volume, row));
      const override = forVolumes(chosen, (volume) => {
        // The lines for the user's file repeat the present retention, which may be from this form too.
        const keep = hadBackup(volume) ? { ...policyOf(volume)?.keep } : KEEP;
        return { backup: Object.keys(keep).length ? { ...settings, keep } : settings };
      });

      // The first backup of a volume starts with its tasks.
      const inUse = chosen.filter((volume) => volume.isInUse);
      const before = await storedVolumes(target.namespace, inUse);
      return {
        ...rest,
        override: { ...override, ...declaration },
        earlier: earlier?.declaration,
        verify(report) {
          if (!existing) created.set(text, { key, declaration });
          return awaitBackups(target.namespace, inUse, before, report);
        },
        done:
          inUse.length === chosen.length
            ? `Backed up ${selected.join(", ")}. Further backups follow the schedule.`
            : "The backups are scheduled. The volumes of stopped services have none until those start.",
      };
    },
  });
}
