// The building blocks of pages.

import { h } from "./dom.js";
import { percent, relative } from "./format.js";
import { icon } from "./icons.js";
import { refresh } from "./live.js";
import { href } from "./router.js";
import { toast } from "./states.js";

/** @typedef {import("./dom.js").Child} Child */
/** @typedef {import("./states.js").Tone} Tone */

/** @type {Record<string, Tone>} */
const TONES = Object.fromEntries(
  Object.entries({
    ok: "running alive ready healthy done complete completed active valid",
    info: "starting updating rolling stopping",
    warn: "pending suspect draining drained paused preempted waiting restarting",
    bad: "failed lost down dead unhealthy revoked unreachable",
  }).flatMap(([tone, states]) => states.split(" ").map((state) => [state, /** @type {Tone} */ (tone)])),
);

/**
 * The heading of a page.
 * @param {string} title
 * @param {{parent?: [label: string, to: string], status?: Child, subtitle?: Child, actions?: Child}} [options]
 */
export function pageHeader(title, { parent, status, subtitle, actions } = {}) {
  return h(
    "header",
    { class: "page-header" },
    h(
      "div",
      null,
      parent && h("div", { class: "crumb" }, link(parent[1], parent[0])),
      h("div", { class: "row" }, h("h1", null, title), status),
      subtitle && h("p", { class: "muted" }, subtitle),
    ),
    h("div", { class: "row" }, actions),
  );
}

/**
 * A titled box. A table inside it reaches its edges.
 * @param {string | {title: string, actions?: Child} | null} heading
 * @param {...Child} children
 */
export function card(heading, ...children) {
  const { title, actions } = typeof heading === "string" ? { title: heading, actions: null } : (heading ?? {});
  return h(
    "section",
    { class: "card", key: title, "aria-label": title },
    title && h("header", null, h("h2", null, title), h("div", { class: "row" }, actions)),
    children,
  );
}

/** A link to a view. @param {string} to @param {Child} label @param {import("./router.js").Query} [query] */
export function link(to, label, query) {
  return h("a", { href: href(to, query) }, label);
}

/** Links to the parts of a page. @param {Array<[label: string, url: string, isCurrent: boolean]>} items */
export function tabs(items, name = "Sections") {
  const tab = (/** @type {(typeof items)[0]} */ [label, url, isCurrent]) =>
    h("a", { href: url, "aria-current": isCurrent && "page" }, label);
  return h("nav", { class: "tabs", "aria-label": name }, items.map(tab));
}

/**
 * A choice among a few values.
 * @template {string} V
 * @param {string} label @param {Array<[value: V, label: string]>} options @param {string} current @param {(value: V) => void} choose
 */
export function segmented(label, options, current, choose) {
  const buttons = options.map(([value, text]) =>
    h("button", { type: "button", "aria-pressed": String(value === current), onclick: () => choose(value) }, text),
  );
  return h("div", { class: "segmented", role: "group", "aria-label": label }, buttons);
}

/** A filter that is on or off. @param {string} label @param {boolean} isOn @param {(isOn: boolean) => void} choose */
export function checkbox(label, isOn, choose) {
  const onchange = (/** @type {Event} */ event) =>
    choose(/** @type {HTMLInputElement} */ (event.currentTarget).checked);
  return h("label", { class: "checkbox" }, h("input", { type: "checkbox", checked: isOn, onchange }), label);
}

/** A state with its colour. @param {string} state @param {Tone} [tone] */
export function badge(state, tone = Object.hasOwn(TONES, state) ? TONES[state] : "muted") {
  return h("span", { class: `badge ${tone}` }, state);
}

/** Short values, such as labels. @param {string[]} values */
export function chips(values) {
  return h(
    "span",
    { class: "chips" },
    values.map((value) => h("span", { class: "chip" }, value)),
  );
}

/** A headline figure. Put several in an element of the class `stats`. @param {string} label @param {Child} value @param {Child} [detail] */
export function stat(label, value, detail) {
  return h("div", { class: "stat" }, h("span", null, label), h("strong", null, value), h("small", null, detail));
}

/** Names and values. Rows without a value are omitted. @param {Array<[string, Child]>} rows */
export function facts(rows) {
  const shown = rows.filter(([, value]) => value || value === 0);
  return h(
    "dl",
    { class: "facts" },
    shown.map(([name, value]) => [h("dt", null, name), h("dd", null, value)]),
  );
}

/** A bar that shows `value` of `total`. @param {number} value @param {number} total @param {Child} [label] @param {Tone} [tone] */
export function meter(value, total, label, tone = "info") {
  const share = percent(Math.max(0, Math.min(1, value / total)));
  const bar = h(
    "span",
    { class: `bar ${tone}`, role: "img", "aria-label": share },
    h("span", { style: { width: share } }),
  );
  return h("span", { class: "meter" }, bar, label && h("small", null, label));
}

/** A relative time, with the exact one as its tooltip. @param {string | number | null | undefined} at */
export function time(at) {
  return at ? h("time", { title: new Date(at).toLocaleString() }, relative(at)) : h("span", { class: "muted" }, "–");
}

/** @typedef {{kind?: "primary" | "danger" | "quiet", small?: boolean, icon?: string, disabled?: boolean, title?: string}} ButtonOptions */

/** @param {string} label @param {(event: MouseEvent) => unknown} onclick @param {ButtonOptions} [options] */
export function button(label, onclick, { kind, small, icon: name, disabled, title } = {}) {
  const classes = ["button", kind, small && "small"].filter(Boolean).join(" ");
  const attributes = {
    class: classes,
    key: label || title,
    type: "button",
    onclick,
    disabled,
    title,
    "aria-label": !label && title,
  };
  return h("button", attributes, name && icon(name), label);
}

/**
 * A button that changes something. It is busy while `run` runs, and shows a returned string or the error as a toast.
 * @param {string} label @param {() => Promise<unknown>} run @param {ButtonOptions} [options]
 */
export function action(label, run, options) {
  const onclick = async (/** @type {MouseEvent} */ event) => {
    const target = /** @type {HTMLElement} */ (event.currentTarget);
    if (target.hasAttribute("aria-busy")) return;
    target.setAttribute("aria-busy", "true");
    try {
      const result = await run();
      if (typeof result === "string") toast(result);
    } catch (error) {
      toast(error instanceof Error ? error : new Error(String(error)));
    }
    target.removeAttribute("aria-busy");
    refresh();
  };
  return button(label, onclick, options);
}

/** Text to copy, such as a token or a command. @param {string} text */
export function copyable(text) {
  const copy = async (/** @type {MouseEvent} */ event) => {
    const code = /** @type {HTMLElement} */ (event.currentTarget).previousElementSibling;
    if (code) getSelection()?.selectAllChildren(code);
    // Browsers offer the clipboard only over TLS and on localhost.
    if (isSecureContext) await navigator.clipboard.writeText(text);
    else document.execCommand("copy");
  };
  return h("div", { class: "copyable" }, h("code", null, text), button("Copy", copy, { small: true, icon: "copy" }));
}
