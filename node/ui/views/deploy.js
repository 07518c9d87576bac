// Deploys pasted or uploaded Compose files, or edits a deployed app: check while typing, review the plan, deploy.

import { api, changeId, path } from "../core/api.js";
import { h, update } from "../core/dom.js";
import { count, sentence } from "../core/format.js";
import { href, navigate } from "../core/router.js";
import { can, session } from "../core/session.js";
import { empty, errorNotice, loading, notice, prose, toast } from "../core/states.js";
import { action, button, card, pageHeader } from "../core/widgets.js";
import { Draft } from "../deploy/draft.js";
import { editor } from "../deploy/editor.js";
import { dropped, read } from "../deploy/files.js";
import { fileButtons, fileTabs, optionFields } from "../deploy/panels.js";
import { hasChanges, planView } from "../workloads/plan.js";

/** @typedef {{file: string, line: number, column: number, key: string, message: string, hint?: string | null}} Problem */
/** @typedef {{app: string | null, plan: import("../workloads/plan.js").Plan | null, errors: Problem[], warnings: Problem[]}} Result */

/** The pause in typing after which the files are checked. */
const CHECK_MS = 500;
const EXAMPLE = `name: hello

services:
  web:
    image: nginx:alpine
    ports:
      - 8080:80
    deploy:
      replicas: 2
`;

/** @type {import("../core/router.js").View} */
export async function deploy({ root, query, signal }) {
  const target = query.get("app") ?? "";
  const subtitle = `To the namespace ${session.namespace}. Nothing changes until you confirm the plan.`;
  const parent = /** @type {[string, string]} */ (target ? [target, path`/apps/${target}`] : ["Apps", "/apps"]);
  const header = h("div", { class: "row" });
  root.append(pageHeader(target ? `Update ${target}` : "Deploy an app", { parent, subtitle, actions: header }));
  if (!can("deployer")) {
    const next = "Ask an admin of the namespace for a token with the role `deployer`.";
    return root.append(card(null, empty("Your role cannot deploy", next)));
  }

  const draft = Draft.of(target);
  /** @type {unknown} Why the editor lacks the app's definition. */
  let unread = null;
  if (target && !draft.isEdited) {
    const waiting = root.appendChild(loading());
    try {
      draft.startFrom(target, (await api.get(path`/v1/apps/${target}/definition`, { signal })).text);
    } catch (error) {
      if (signal.aborted) return;
      draft.startFrom(target, "");
      [draft.base, unread] = [undefined, error];
    }
    waiting.remove();
  }
  /** @type {Result | null} */
  let result = null;
  /** @type {unknown} */
  let failure = null;
  let [request, timer, isPlanning, change] = [new AbortController(), 0, false, changeId()];
  const [tabs, problems, outcome] = [h("div", { class: "file-tabs" }), h("div"), h("div", { class: "stack" })];
  const text = editor((value) => {
    if (draft.current) draft.current.text = value;
    changed();
  });

  /** @param {string} file */
  function open(file = draft.open) {
    draft.open = file;
    const content = draft.current?.text;
    text.open(file, content ?? "# This file is binary or large. It is uploaded as it is.", content === undefined);
    draw();
  }

  /** Discards the plan, which no longer describes the draft. */
  function changed() {
    request.abort();
    clearTimeout(timer);
    [result, failure, isPlanning] = [result && !draft.isEmpty ? { ...result, plan: null } : null, null, false];
    if (!draft.isEmpty) timer = window.setTimeout(() => ask(false), CHECK_MS);
    draw();
  }

  function filesChanged() {
    open();
    changed();
  }

  /** @param {import("../deploy/files.js").Picked | Promise<import("../deploy/files.js").Picked>} list */
  async function add(list) {
    try {
      draft.add(await read(await list));
      filesChanged();
    } catch (error) {
      failure = error;
      draw();
    }
  }

  /** @param {boolean} withPlan Without it, the peer only checks the files and contacts no registry. */
  async function ask(withPlan) {
    request.abort();
    clearTimeout(timer);
    request = new AbortController();
    const options = { query: { check: !withPlan }, signal: AbortSignal.any([signal, request.signal]) };
    isPlanning = withPlan;
    draw();
    try {
      [result, failure, change] = [await api.post("/v1/compose/plan", draft.upload(), options), null, changeId()];
    } catch (error) {
      if (options.signal.aborted) return;
      [result, failure] = [null, error];
    }
    isPlanning = false;
    draw();
    if (withPlan) outcome.focus();
  }

  async function submit() {
    /** @type {Api.Changed} */
    const done = await api.post("/v1/compose/deploy", { change, upload: draft.upload() });
    done.remarks?.forEach((remark) => toast(new Error(remark)));
    draft.discard();
    if (!signal.aborted) navigate(href(path`/apps/${done.app}`));
    if (!done.changed) return `The definition of ${done.app} is up to date`;
    return `Deploying ${done.app}; stored on ${count(done.copies, "peer")}. Its history shows the result.`;
  }

  function startOver() {
    draft.discard();
    navigate(location.pathname + location.search);
  }

  function useExample() {
    draft.add({ files: [{ path: "compose.yaml", text: EXAMPLE }] });
    filesChanged();
  }

  function next() {
    if (isPlanning) return loading("Comparing with the cluster…");
    const review = button("Review the plan", () => ask(true), { kind: "primary", disabled: draft.isEmpty });
    if (failure) return [errorNotice(failure), review];
    if (draft.isEmpty && target) {
      return [unread ? errorNotice(unread) : null, empty(`Add the Compose file of ${target}`, "Paste or upload it.")];
    }
    if (draft.isEmpty) {
      const help = "Paste or upload it, with the files that it refers to.";
      return empty("Add a Compose file", help, button("Start from an example", useExample, { small: true }));
    }
    if (result?.errors.length) {
      return [notice("bad", `${count(result.errors.length, "error")}.`, "The list is below the editor."), review];
    }
    const plan = result?.plan;
    if (!plan) return [result && notice("ok", `The files of ${result.app} are valid.`), review];
    const title = plan.is_new ? `${plan.app} is a new app.` : `This updates ${plan.app}.`;
    return [
      hasChanges(plan) ? h("p", null, title) : notice("ok", `${plan.app} already matches these files.`),
      planView(plan),
      action(`Deploy ${plan.app}`, submit, { kind: "primary", icon: "upload" }),
    ];
  }

  function draw() {
    const toned = (/** @type {Problem[]} */ list, /** @type {string} */ tone) => list.map((one) => ({ ...one, tone }));
    const all = [...toned(result?.errors ?? [], "bad"), ...toned(result?.warnings ?? [], "warn")];
    const item = (/** @type {(typeof all)[0]} */ { file, line, column, key, message, hint, tone }) => {
      const onclick = () => {
        if (file !== draft.open && draft.files.some((one) => one.path === file)) open(file);
        text.goTo(line, column);
      };
      const where = h("code", null, `${file}:${line}`);
      const what = h(
        "span",
        null,
        key && h("b", null, `${key}: `),
        prose(message),
        hint && h("small", null, prose(sentence(hint))),
      );
      const label = h("span", { class: "toned" }, tone === "bad" ? "error" : "warning");
      return h("li", { class: tone }, h("button", { type: "button", title: hint, onclick }, label, where, what));
    };
    text.mark(all.filter((problem) => problem.file === draft.open));
    update(tabs, fileTabs(draft, new Set(result?.errors.map((error) => error.file)), open));
    update(problems, all.length > 0 && h("ul", { class: "problems", "aria-label": "Problems" }, all.map(item)));
    update(header, target && draft.isEdited && button("Discard edits", startOver, { icon: "restart" }));
    update(outcome, next());
  }

  const ondrop = (/** @type {DragEvent} */ event) => {
    if (!event.dataTransfer?.types.includes("Files")) return;
    event.preventDefault();
    if (event.type === "drop") void add(dropped(event.dataTransfer));
  };
  const onkeydown = (/** @type {KeyboardEvent} */ event) => {
    if (event.key === "Enter" && (event.ctrlKey || event.metaKey) && !draft.isEmpty) void ask(true);
  };
  outcome.tabIndex = -1;
  const toolbar = h("header", null, tabs, h("div", { class: "row" }, fileButtons(draft, add, filesChanged)));
  root.append(
    h(
      "div",
      { class: "deploy", ondrop, ondragover: ondrop, onkeydown },
      h("section", { class: "card", "aria-label": "Files" }, toolbar, text.element, problems),
      h("div", { class: "stack" }, card("Options", optionFields(draft, changed)), card("Plan", outcome)),
    ),
  );
  signal.addEventListener("abort", () => clearTimeout(timer));
  filesChanged();
}
