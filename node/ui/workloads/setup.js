// What a task runs: its image, command, variables and mounts.

import { ApiError, api, path } from "../core/api.js";
import { h } from "../core/dom.js";
import { sentence } from "../core/format.js";
import { live } from "../core/live.js";
import { can } from "../core/session.js";
import { prose } from "../core/states.js";
import { action, card, facts, link } from "../core/widgets.js";

/** @typedef {{setup: Api.TaskSetup, image: Api.ImageConfig | null}} Loaded */

/** A revision does not change, so the page asks again only to retry. */
const EVERY_MS = 30_000;
/** @type {Record<string, string>} */
const KINDS = { bind: "host path", shipped: "ships with the app", filesystem: "file system" };

/** Writes a command as a shell would read it. @param {string[]} words */
function commandLine(words) {
  const quoted = (/** @type {string} */ word) =>
    /^[\w./:=@%+,*-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;
  return words.map(quoted).join(" ");
}

/** @param {import("../core/dom.js").Child} text */
function note(text) {
  return h("small", { class: "aside" }, " ", text);
}

/** @param {Loaded} loaded */
function program({ setup, image }) {
  /** @param {string} own @param {string | undefined} ofImage */
  const either = (own, ofImage) =>
    own ? h("code", null, own) : ofImage && [h("code", null, ofImage), note("from the image")];
  // An entrypoint of the service discards the image's command.
  const command = either(commandLine(setup.command), setup.entrypoint?.length ? "" : commandLine(image?.command ?? []));
  const digest = setup.image_digest;
  return facts([
    ["Image", h("code", null, setup.image)],
    ["Digest", digest && h("code", { title: digest }, digest.slice(0, "sha256:".length + 12))],
    [
      "Entrypoint",
      either(commandLine(setup.entrypoint ?? []), setup.entrypoint ? "" : commandLine(image?.entrypoint ?? [])),
    ],
    ["Command", command || (!image && !setup.entrypoint?.length && "The image's default")],
    ["User", either(setup.user ?? "", image?.user)],
    ["Directory", either(setup.working_dir ?? "", image?.working_dir)],
  ]);
}

/** @param {Api.TaskSetup} setup */
function mounts({ mounts: all }) {
  const row = (/** @type {(typeof all)[0]} */ { target, kind, source, read_only }) => {
    const page = kind === "volume" ? "/volumes" : kind === "secret" ? "/secrets" : null;
    const name = source && h("code", null, source);
    const what = kind === "volume" && !source ? "anonymous volume" : (KINDS[kind] ?? kind);
    return [
      h("dt", null, h("code", null, target)),
      h(
        "dd",
        null,
        page && name ? link(page, name, { q: source }) : name,
        note(what + (read_only ? ", read-only" : "")),
      ),
    ];
  };
  return all.length ? h("dl", { class: "facts pairs" }, all.map(row)) : h("p", { class: "muted" }, "None");
}

/** @param {Api.TaskSetup} setup */
function variables({ environment }) {
  const rows = Object.entries(environment).map(([name, value]) => [
    h("dt", null, h("code", null, name)),
    h("dd", null, h("code", null, value)),
  ]);
  return [
    rows.length > 0 && h("dl", { class: "facts pairs" }, rows),
    h(
      "small",
      null,
      prose(`The task ${rows.length ? "also has" : "has"} its image's variables, and those that Rialto sets.`),
    ),
  ];
}

/**
 * Returns an element with the setup of one attempt of a task.
 * @param {Api.TaskRow} row @param {AbortSignal} signal
 */
export function setupCards(row, signal) {
  const root = h("div", { class: "columns" });
  const route = path`/v1/tasks/${row.claim ?? row.task}/setup`;
  let unmasked = false;
  /** @type {Api.ImageConfig | null} */
  let image = null;

  /** @returns {Promise<Loaded | ApiError>} */
  const load = async () => {
    /** @type {Api.TaskSetup | ApiError} */
    const setup = await api.get(route, { query: { unmasked }, signal }).catch((error) => {
      if (error instanceof ApiError && [403, 404].includes(error.status)) return error;
      throw error;
    });
    if (setup instanceof ApiError) return setup;
    if (setup.image !== "host" && !image) {
      const pinned = setup.image_digest && !setup.image.includes("@") ? `@${setup.image_digest}` : "";
      // No machine may have the image yet.
      image = (await api.get(path`/v1/images/${setup.image + pinned}`, { signal }).catch(() => null))?.says ?? null;
    }
    return { setup, image };
  };
  /** @param {Loaded | ApiError} loaded */
  const render = (loaded) => {
    if (loaded instanceof ApiError) {
      const why = loaded.status === 404 ? "The revision of this task is no longer stored" : sentence(loaded.message);
      return card("Program", h("p", { class: "muted" }, `${why}.`));
    }
    const { setup } = loaded;
    const toggle = async () => void (unmasked = !unmasked);
    const canToggle = (setup.masked || unmasked) && (can("deployer") || !row.outdated);
    const actions = canToggle && action(unmasked ? "Mask credentials" : "Show credentials", toggle, { small: true });
    return [
      h("div", { class: "stack" }, card("Program", program(loaded)), card("Mounts", mounts(setup))),
      card({ title: "Variables", actions }, variables(setup)),
    ];
  };
  live(root, signal, load, render, { everyMs: EVERY_MS });
  return root;
}
