// The dialog that changes one setting of a deployed app: fill in, review the plan, apply, follow the result.
//
// A form states its change as an override of the app's definition. The peer applies only the difference to the app, and
// only if the app is still the version that the plan was made for.

import { api, changeId, path } from "../core/api.js";
import { dialog, field } from "../core/dialog.js";
import { h, update } from "../core/dom.js";
import { count, sentence } from "../core/format.js";
import { refresh } from "../core/live.js";
import { href } from "../core/router.js";
import { session } from "../core/session.js";
import { errorNotice, loading, notice, prose, toast } from "../core/states.js";
import { button, copyable } from "../core/widgets.js";
import { hasChanges, planView } from "../workloads/plan.js";
import { missing } from "../workloads/tasks.js";
import { toYaml, withOwnNames } from "./override.js";
import { failure, follow, resultOf } from "./result.js";

/** @typedef {import("../core/dom.js").Child} Child */
/**
 * The app of a form. Every request names its namespace, because the user can select another one at any time.
 * @typedef {{app: string, namespace: string}} Target
 */
/**
 * @typedef {object} Change
 * @property {import("./override.js").Mapping} override
 * @property {import("./override.js").Mapping} [earlier] What an earlier attempt has stored, and the user's file lacks too.
 * @property {string} done The message of its success.
 * @property {Array<{path: string, text: string}>} [files] The files of the new secrets.
 * @property {Child} [notes] What the user should know before applying it.
 * @property {string} [consent] What the user must confirm before applying it.
 * @property {(report: import("./result.js").Report) => Promise<void>} [verify] Waits for what follows the rollout.
 */
/**
 * @typedef {object} Form
 * @property {string} title
 * @property {Child} [intro]
 * @property {Child} [fields] Without any, the dialog starts with the plan.
 * @property {(deployed: Api.App) => Change | Promise<Change>} change Reads the fields, and throws if they are invalid.
 */
/** @typedef {Awaited<ReturnType<typeof makePlan>>} Planned */

/** The names of the uploaded files. No app has a local path like these, which an upload would replace. */
const DEFINITION = ".rialto-definition.yaml";
const OVERRIDE = ".rialto-form.yaml";
/** A plan with more notes than this folds them. */
const NOTES_SHOWN_MAX = 3;

/** An app of the namespace that is selected now. @param {string} app @returns {Target} */
export function targetOf(app) {
  return { app, namespace: session.namespace };
}

/** @param {Target} target @param {Form} form */
async function makePlan({ app, namespace }, form) {
  const options = { query: { namespace } };

  // The version is read first, so that it also covers what the form reads from the app.
  /** @type {{text: string, version: string}} */
  const definition = await api.get(path`/v1/apps/${app}/definition`, options);
  /** @type {[Api.App, Api.SourceRow | null]} */
  const [deployed, source] = await Promise.all([
    api.get(path`/v1/apps/${app}`, options),
    api.get(path`/v1/sources/${app}`, options).catch(missing),
  ]);

  const change = await form.change(deployed);
  const text = toYaml(change.override);
  const upload = {
    app,
    files: [{ path: DEFINITION, text: definition.text }, { path: OVERRIDE, text }, ...(change.files ?? [])],
    compose_files: [DEFINITION, OVERRIDE],
    base: definition.text,
    if_version: definition.version,
    only_new_secrets: true,
  };

  /** @type {import("../views/deploy.js").Result} */
  const { plan, errors, warnings } = await api.post("/v1/compose/plan", upload, options);
  if (!plan) throw failure(errors[0]?.message ?? "The peer has made no plan", errors[0]?.hint);

  const own = warnings.filter((warning) => warning.file === OVERRIDE).map((warning) => warning.message);
  const lines = toYaml(withOwnNames({ ...change.override, ...change.earlier }, deployed.spec));
  return { id: changeId(), change, lines, upload, plan, warnings: own, source };
}

/** Returns the warnings once the change holds. @param {Target} target @param {Planned} planned @param {import("./result.js").Report} report */
async function carryOut({ namespace }, { id, upload, change }, report) {
  /** @type {Api.Changed | null} */
  const stored = await api
    .post("/v1/compose/deploy", { change: id, upload }, { query: { namespace } })
    .catch(async (error) => {
      // The peer may have stored the change although its response was lost.
      const result = await resultOf(id, namespace).catch(() => null);
      if (result) return null;
      if (error.status !== 0) throw error;
      throw failure("The peer did not respond, so the change may have been stored", "See the app's history.");
    });
  refresh();

  const warnings = await follow(id, namespace, report);
  await change.verify?.(report);
  return [...(stored?.remarks ?? []), ...warnings];
}

/** Says what would undo the change, and how to keep it. @param {Target} target @param {Planned} planned */
function lasting({ app }, { source, lines }) {
  const warning = source
    ? notice(
        "warn",
        `The next sync of the Git source ${app} undoes this change.`,
        "So does the next commit that changes the app. To keep it, commit the same change to the Compose file in ",
        h("code", null, source.spec.repo),
        ":",
      )
    : notice(
        "warn",
        `The next deploy of a Compose file for ${app} undoes this change.`,
        "To keep it, make the same change in your file, or add these lines to its override file:",
      );
  return h("div", { class: "lasting" }, warning, copyable(lines));
}

/** @param {import("../workloads/plan.js").Plan} plan */
function planDetails({ notes, secrets = [], ...plan }) {
  // Most notes are about the whole app, and would bury the one change.
  const items = notes.map((note) => h("li", null, prose(sentence(note))));
  const summary = h("summary", null, `${count(notes.length, "note")} on the app`);
  return [
    planView({ ...plan, notes: [] }),
    secrets.map((name) => h("p", null, `The secret ${name} is created.`)),
    notes.length > 0 &&
      h("details", { open: notes.length <= NOTES_SHOWN_MAX }, summary, h("ul", { class: "notes" }, items)),
  ];
}

/** @param {string[]} messages */
function warningNotices(messages) {
  return messages.map((message) => notice("warn", "Warning:", prose(sentence(message))));
}

/** Opens a form. @param {Target} target @param {Form} form */
export function changeDialog(target, form) {
  const fields = h("fieldset", { class: "stack", oninput: () => discardPlan() }, form.fields);
  const outcome = h("div", { class: "stack", tabindex: -1 });
  const footer = h("footer");
  /** Counts the plans, so that the response for older values of the fields is dropped. */
  let round = 0;

  /** Draws new elements, so that no focus or tick passes from one step to the next. @param {Child} content @param {Child} next */
  function show(content, next, leave = "Cancel") {
    outcome.replaceChildren();
    update(outcome, content);
    footer.replaceChildren();
    update(
      footer,
      button(leave, () => node.close()),
      next,
    );
  }

  /** @param {Child} [content] */
  function discardPlan(content) {
    round += 1;
    show(content, h("button", { class: "button primary" }, "Review the plan"));
  }

  async function review() {
    const current = ++round;
    show(loading("Comparing with the cluster…"), null);
    try {
      const planned = await makePlan(target, form);
      if (current === round) showPlan(planned);
    } catch (error) {
      if (current === round) discardPlan(errorNotice(error));
    }
  }

  /** @param {Planned} planned */
  function showPlan(planned) {
    const { notes, consent } = planned.change;
    if (!hasChanges(planned.plan)) {
      return discardPlan(notice("info", `This would change nothing in ${target.app}.`));
    }

    const onclick = (/** @type {MouseEvent} */ event) => {
      // The second click of a double click was aimed at the button that was here before.
      if (event.detail < 2) void apply(planned);
    };
    const confirm = button("Apply", onclick, { kind: "primary", disabled: Boolean(consent) });
    const tick = h("input", { type: "checkbox", onchange: () => (confirm.disabled = !tick.checked) });
    show(
      [
        h("h3", null, "Plan"),
        planDetails(planned.plan),
        warningNotices(planned.warnings),
        lasting(target, planned),
        notes,
        consent && field(consent, tick),
      ],
      confirm,
    );
    outcome.focus();
  }

  /** @param {Planned} planned */
  async function apply(planned) {
    const progress = h("div", null, loading("Applying…"));
    fields.disabled = true;
    show([progress, h("small", null, "The change continues if you close this dialog.")], null, "Hide");

    try {
      const warnings = await carryOut(target, planned, (text) => update(progress, loading(sentence(text))));
      fields.hidden = true;
      show([notice("ok", planned.change.done), warningNotices(warnings), lasting(target, planned)], null, "Done");
      if (!node.open) toast(planned.change.done);
    } catch (error) {
      const history = href(path`/apps/${target.app}/history`, { namespace: target.namespace });
      fields.disabled = false;
      discardPlan([errorNotice(error), h("a", { href: history }, `Open the history of ${target.app}`)]);
      if (!node.open && error instanceof Error) toast(new Error(`${form.title} (${target.app}): ${error.message}`));
    }
    outcome.focus();
    refresh();
  }

  const onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    if (!fields.disabled) void review();
  };
  const where = h("small", null, `App ${target.app} in the namespace ${target.namespace}`);
  const body = h("form", { class: "stack change-form", onsubmit }, where, form.intro, fields, outcome, footer);
  const node = dialog(form.title, body);
  if (form.fields) discardPlan();
  else void review();
}
