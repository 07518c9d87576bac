// The files and options on the deploy page. They may hold secrets, so they stay in memory and end with the sign-in.

import { session } from "../core/session.js";

/** @typedef {import("./files.js").UploadedFile} UploadedFile */

const MAIN = "compose.yaml";
/** @type {WeakMap<object, Map<string, Draft>>} */
const drafts = new WeakMap();

function ownDrafts() {
  const user = session.user ?? session;
  const own = drafts.get(user) ?? new Map();
  drafts.set(user, own);
  return own;
}

export class Draft {
  /** @type {UploadedFile[]} */
  files = [{ path: MAIN, text: "" }];
  /** The path of the file in the editor. */
  open = MAIN;
  /** @type {string | undefined} */
  directory;
  options = { app: "", composeFiles: "", profiles: "", variables: "" };
  resolve = false;
  /** @type {{app: string, text: string} | undefined} The definition of a deployed app that the files started from. */
  base;

  /** Returns the draft of an app, or the one for a new app. @param {string} app @returns {Draft} */
  static of(app) {
    const key = `${session.namespace}/${app}`;
    const draft = ownDrafts().get(key) ?? new Draft();
    draft.options.app ||= app;
    ownDrafts().set(key, draft);
    return draft;
  }

  /** Drops the draft, so that the next one starts empty or from the deployed app. */
  discard() {
    const own = ownDrafts();
    for (const [key, draft] of own) if (draft === this) own.delete(key);
  }

  /** Replaces the files with the definition of a deployed app. @param {string} app @param {string} text */
  startFrom(app, text) {
    Object.assign(this, { base: { app, text }, files: [{ path: MAIN, text }], open: MAIN, directory: undefined });
  }

  /** Whether the files hold work of the user. */
  get isEdited() {
    return this.base ? this.files.length > 1 || this.files[0]?.text !== this.base.text : !this.isEmpty;
  }

  get current() {
    return this.files.find((file) => file.path === this.open);
  }

  get isEmpty() {
    return this.files.every((file) => !file.base64 && !file.text?.trim());
  }

  /** Adds or replaces files. A project's directory replaces all, and its Compose file a definition. @param {{directory?: string, files: UploadedFile[]}} added */
  add({ directory, files }) {
    if (!files.length) return;
    const paths = new Set(files.map((file) => file.path));
    const main = files.find((file) => /^[^/]*compose\.ya?ml$/.test(file.path)) ?? files.find(isYaml);
    const replacesBase = this.base && files.some((file) => /^(docker-)?compose\.ya?ml$/.test(file.path));
    const isReplaced = directory || replacesBase || (main && this.isEmpty);
    if (isReplaced) this.base = undefined;
    const kept = isReplaced ? [] : this.files.filter((file) => !paths.has(file.path));
    const depth = (/** @type {UploadedFile} */ file) => file.path.split("/").length - Number(isYaml(file)) / 2;
    this.files = [...kept, ...files].sort((a, b) => depth(a) - depth(b) || a.path.localeCompare(b.path));
    this.directory = directory ?? this.directory;
    if (isReplaced || files.length === 1) this.open = (main ?? files[0])?.path ?? MAIN;
  }

  removeCurrent() {
    this.files = this.files.filter((file) => file.path !== this.open);
    if (!this.files.length) this.files = [{ path: MAIN, text: "" }];
    this.open = this.files[0]?.path ?? MAIN;
  }

  /** The upload, as the API takes it. */
  upload() {
    const { app, composeFiles, profiles, variables } = this.options;
    const list = (/** @type {string} */ text) => text.split(",").flatMap((item) => item.trim() || []);
    const pairs = [...variables.matchAll(/^[ \t]*([^\s=#]+)=(.*)$/gm)].map(([, name, value]) => [name, value]);
    return {
      files: this.files,
      app: app.trim() || null,
      directory: this.directory,
      compose_files: list(composeFiles),
      profiles: list(profiles),
      variables: Object.fromEntries(pairs),
      resolve: this.resolve,
      base: this.base?.app === app.trim() ? this.base.text : null,
    };
  }
}

/** @param {UploadedFile} file */
function isYaml(file) {
  return /\.ya?ml$/.test(file.path);
}
