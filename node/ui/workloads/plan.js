// Shows the difference between two versions of an app.

import { h } from "../core/dom.js";
import { count, sentence } from "../core/format.js";
import { prose } from "../core/states.js";
import { badge } from "../core/widgets.js";

/** @typedef {{field: string, before?: string | null, after?: string | null}} FieldChange */
/**
 * @typedef {object} ServicePlan
 * @property {string} service
 * @property {"created" | "changed" | "removed" | "unchanged"} change
 * @property {number} starts
 * @property {number} restarts
 * @property {number} stops
 * @property {"starts" | "restarts" | "ends" | null} [each_machine]
 * @property {boolean} [scheduled]
 */
/**
 * @typedef {object} Plan
 * @property {string} app
 * @property {boolean} is_new
 * @property {ServicePlan[]} services
 * @property {Record<string, FieldChange[]>} settings
 * @property {string[]} [secrets]
 * @property {string[]} notes
 */

const TONES = /** @type {const} */ ({ created: "ok", changed: "info", removed: "bad", unchanged: "muted" });
const EACH_MACHINE = {
  starts: "a task starts on each machine",
  restarts: "the task on each machine restarts",
  ends: "the task on each machine stops",
};

/** @param {Plan} plan */
export function hasChanges(plan) {
  return Boolean(plan.secrets?.length) || plan.services.some((service) => service.change !== "unchanged");
}

/** The services and their changed settings. @param {Plan} plan @param {{withEffects?: boolean}} [options] */
export function planView(plan, { withEffects = true } = {}) {
  const unchanged = plan.services.filter((service) => service.change === "unchanged").map(({ service }) => service);
  const block = (/** @type {ServicePlan} */ service) =>
    h(
      "details",
      { class: "service-plan", key: service.service, open: service.change === "changed" || !withEffects },
      h(
        "summary",
        null,
        h("b", null, service.service),
        badge(service.change, TONES[service.change]),
        withEffects && h("small", null, effects(service)),
      ),
      (plan.settings[service.service] ?? []).flatMap(({ field, before, after }) => [
        typeof before === "string" && h("del", null, h("b", null, field), `: ${before}`),
        typeof after === "string" && h("ins", null, h("b", null, field), `: ${after}`),
      ]),
    );
  return h(
    "div",
    { class: "plan" },
    plan.services.filter((service) => service.change !== "unchanged").map(block),
    (plan.secrets ?? []).map((name) => h("p", { key: `secret ${name}` }, `The secret ${name} gets a new value.`)),
    unchanged.length > 0 && h("small", null, `Unchanged: ${unchanged.join(", ")}`),
    withEffects &&
      plan.notes.length > 0 &&
      h(
        "ul",
        { class: "notes" },
        plan.notes.map((note) => h("li", null, prose(sentence(note)))),
      ),
  );
}

/** @param {ServicePlan} service */
function effects({ starts, restarts, stops, each_machine, scheduled }) {
  const part = (/** @type {number} */ tasks, /** @type {string} */ verb) =>
    tasks && `${count(tasks, "task")} ${verb}${tasks === 1 ? "s" : ""}`;
  const parts = [part(restarts, "restart"), part(starts, "start"), part(stops, "stop")];
  const text = [...parts, each_machine && EACH_MACHINE[each_machine]].filter(Boolean).join(", ");
  return text || (scheduled ? "no task starts until its scheduled time" : "no task restarts");
}
