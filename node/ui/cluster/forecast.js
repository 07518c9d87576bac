// Presents the response of POST /v1/foresee.

import { h } from "../core/dom.js";
import { count, duration, listed, number, sentence } from "../core/format.js";
import { notice, prose } from "../core/states.js";
import { badge, card } from "../core/widgets.js";
import { task } from "./overview.js";

/** @typedef {import("./overview.js").Machine} Machine */
/** @typedef {{task: string, from: string | null, to: string | null}} Move */
/**
 * @typedef {object} Forecast
 * @property {string[]} lost
 * @property {string[]} added
 * @property {Move[]} under_way
 * @property {Move[]} moves
 * @property {string[]} waiting
 * @property {string[]} waited_before
 * @property {Api.Explanation[]} why
 * @property {string[]} remarks
 * @property {number | null} settled_ms
 */

const ANIMATED_MAX = 200;

/**
 * The machines after a forecast. A task that leaves a machine stays there as `gone`, and arrives as `moved`.
 * @param {Machine[]} machines
 * @param {Forecast} forecast
 * @returns {Machine[]}
 */
export function applyForecast(machines, { added, under_way, moves }) {
  /** @type {Machine[]} */
  const all = [...machines, ...added.map((name) => ({ id: `+${name}`, name, state: "added", tasks: [] }))];
  // The allocation afterwards is not known.
  const after = all.map(({ id, name, state, site, tasks }) => ({ id, name, state, site, tasks: [...tasks] }));
  const named = new Map(after.filter(({ state }) => state !== "down").map((machine) => [machine.name, machine]));
  for (const { task: id, from, to } of [...under_way, ...moves]) {
    const origin = named.get(from ?? "");
    if (origin) origin.tasks = origin.tasks.map((one) => (one.id === id ? { ...one, state: "gone" } : one));
    named.get(to ?? "")?.tasks.push(task(id, "moved"));
  }
  return after;
}

/** Lets each moved task fly from its old place in the picture to its new one. @param {Element} root */
export function animateMoves(root) {
  if (matchMedia("(prefers-reduced-motion: reduce)").matches) return;
  const marks = (/** @type {string} */ state) =>
    [...root.querySelectorAll(`.task[data-state=${state}]`)].slice(0, ANIMATED_MAX);
  const origins = new Map(marks("gone").map((mark) => [mark.getAttribute("data-task"), mark.getBoundingClientRect()]));
  const flights = marks("moved").map((mark) => ({
    mark,
    from: origins.get(mark.getAttribute("data-task")),
    to: mark.getBoundingClientRect(),
  }));
  flights.forEach(({ mark, from, to }, index) => {
    const start = from ? { translate: `${from.x - to.x}px ${from.y - to.y}px` } : { opacity: 0 };
    mark.animate([{ ...start, offset: 0 }], {
      duration: 800,
      delay: (600 * index) / flights.length,
      easing: "ease-in-out",
      fill: "backwards",
    });
  });
}

/** The outcome in a sentence or two. @param {Forecast} forecast */
export function summary(forecast) {
  const { lost, added, moves, waiting, waited_before, under_way, remarks, settled_ms } = forecast;
  const pending = new Set(waiting);
  const stopped = moves.filter((move) => !move.to && !pending.has(move.task)).length;
  const stuck = waiting.length - waited_before.length;
  const clause = (/** @type {number} */ tasks, /** @type {string} */ one, /** @type {string} */ many) =>
    tasks > 0 && `${count(tasks, "task")} ${tasks === 1 ? one : many}`;
  const changes = [
    added.length && `${count(added.length, "machine")} ${added.length === 1 ? "joins" : "join"}`,
    lost.length && `${listed(lost)} ${lost.length === 1 ? "fails" : "fail"}`,
  ];
  const effects = [
    clause(moves.filter(({ from, to }) => from && to).length, "moves", "move"),
    clause(moves.filter(({ from }) => !from).length, "starts", "start"),
    clause(stopped, "stops", "stop"),
    clause(stuck, "has no machine", "have no machine"),
  ];
  const details = [
    settled_ms !== null && `The cluster settles after ${duration(Math.max(settled_ms, 1000))}.`,
    waited_before.length && `${clause(waited_before.length, "is", "are")} pending either way.`,
    under_way.length && `${count(under_way.length, "task")} would move even without this change.`,
  ];
  const headline = `If ${changes.filter(Boolean).join(" and ")}: ${effects.filter(Boolean).join(", ") || "no task moves"}.`;
  const notes =
    remarks.length > 0 &&
    h(
      "ul",
      null,
      remarks.map((text) => h("li", null, prose(sentence(text)))),
    );
  return notice(stuck > 0 ? "bad" : stopped > 0 ? "warn" : "ok", headline, details.filter(Boolean).join(" "), notes);
}

/** Where a task ends up. @param {Move} move @param {Forecast | null} forecast */
export function destination({ task: id, to }, forecast) {
  return to ?? badge(forecast?.waiting.includes(id) ? "pending" : "stopped");
}

/** The reasons why tasks stay pending. @param {Forecast} forecast */
export function reasons({ why }) {
  const services = why.flatMap(({ app, services }) => services.map((service) => ({ ...service, app })));
  const explain = (/** @type {(typeof services)[0]} */ service) => {
    const machines = service.machines.map(
      (reason) => `${count(reason.count, "machine")} (${listed(reason.machines, 4)}): ${reason.text}`,
    );
    const texts = new Set([...machines, ...(service.volumes ?? []), ...service.tasks.map((one) => one.why)]);
    const title = `${service.app}.${service.service}: ${number(service.waiting)} of ${count(service.wanted, "task")}`;
    return h(
      "div",
      null,
      h("h3", null, title),
      h(
        "ul",
        { class: "reasons" },
        [...texts].map((text) => h("li", null, prose(text))),
      ),
    );
  };
  return services.length > 0 && card("Why tasks stay pending", services.map(explain));
}
