// The loading, empty and error states, notices and toasts.

import { ApiError } from "./api.js";
import { h } from "./dom.js";
import { sentence } from "./format.js";
import { icon } from "./icons.js";

/** @typedef {import("./dom.js").Child} Child */
/** @typedef {"ok" | "info" | "warn" | "bad" | "muted"} Tone */

const TOAST_MS = 5000;
const TOASTS_MAX = 4;

/** Renders the `backquoted` parts of a message as code. @param {string} text */
export function prose(text) {
  return text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? h("code", null, part) : part));
}

export function loading(text = "Loading…") {
  return h("div", { class: "state loading", key: "loading", role: "status" }, h("span", { class: "spinner" }), text);
}

/** @param {string} title @param {string} [next] What to do next. @param {...Child} actions */
export function empty(title, next, ...actions) {
  return h("div", { class: "state" }, h("strong", null, title), next && h("p", null, prose(next)), actions);
}

/** @param {unknown} error */
export function errorState(error) {
  const { message, hint } = describe(error);
  const next = hint ?? "Check the address and the selected namespace. This page retries by itself.";
  return h(
    "div",
    { class: "state failed", role: "alert" },
    icon("alert"),
    h("strong", null, prose(message)),
    h("p", null, prose(next)),
  );
}

/** An error as a notice, for forms. @param {unknown} error */
export function errorNotice(error) {
  const { message, hint } = describe(error);
  return notice("bad", message, hint && prose(hint));
}

/** @param {unknown} error */
function describe(error) {
  const message = sentence(error instanceof Error ? error.message : String(error));
  return { message, hint: error instanceof ApiError && error.hint ? sentence(error.hint) : undefined };
}

/** @param {Tone} tone @param {string} title @param {...Child} details */
export function notice(tone, title, ...details) {
  return h(
    "div",
    { class: `notice ${tone}`, role: tone === "bad" ? "alert" : "status" },
    icon(tone === "ok" ? "check" : tone === "warn" || tone === "bad" ? "alert" : "info"),
    h("div", null, h("strong", null, prose(title)), " ", details),
  );
}

/** Reports the result of an action. A failure stays until it is dismissed. @param {string | Error} result */
export function toast(result) {
  const failed = result instanceof Error;
  const node = failed ? errorNotice(result) : notice("ok", result);
  node.append(
    h("button", { class: "button quiet small", "aria-label": "Dismiss", onclick: () => node.remove() }, icon("close")),
  );
  const list = document.getElementById("toasts");
  list?.append(node);
  if (list && list.childElementCount > TOASTS_MAX) list.firstElementChild?.remove();
  if (!failed) setTimeout(() => node.remove(), TOAST_MS);
}
