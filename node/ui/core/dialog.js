// Modal dialogs and form fields.

import { h, update } from "./dom.js";
import { refresh } from "./live.js";
import { errorNotice, prose } from "./states.js";
import { button } from "./widgets.js";

/** @typedef {import("./dom.js").Child} Child */

/** A labelled control. @param {string} label @param {HTMLElement} control @param {string} [help] */
export function field(label, control, help) {
  const isCheck = control instanceof HTMLInputElement && control.type === "checkbox";
  const text = h("span", null, label);
  return h(
    "div",
    { class: isCheck ? "field check" : "field" },
    h("label", null, isCheck ? [control, text] : [text, control]),
    help && h("small", null, prose(help)),
  );
}

/**
 * Opens a dialog. Escape, its Close button and leaving the view close it.
 * @param {string} title
 * @param {Child} content
 * @param {{wide?: boolean}} [options]
 */
export function dialog(title, content, { wide } = {}) {
  const close = button("", () => node.close(), { kind: "quiet", small: true, icon: "close", title: "Close" });
  const attributes = { class: wide && "wide", "aria-label": title, onclose: () => node.remove() };
  const node = h(
    "dialog",
    attributes,
    h("header", null, h("h2", null, title), close),
    h("div", { class: "stack" }, content),
  );
  document.body.append(node);
  node.showModal();
  /** @type {HTMLElement | null} */ (node.querySelector("input, select, textarea, footer button"))?.focus();
  return node;
}

/**
 * Opens a form. If `submit` fails, the form shows the error and stays open.
 * @template T
 * @param {object} options
 * @param {string} options.title
 * @param {Child} options.body
 * @param {string} options.confirm The label of the submit button.
 * @param {(values: FormData) => Promise<T>} options.submit
 * @param {boolean} [options.danger]
 * @param {boolean} [options.wide]
 * @returns {Promise<T | undefined>} The result of `submit`, or `undefined` if the user cancelled.
 */
export function formDialog({ title, body, confirm, submit, danger, wide }) {
  return new Promise((resolve) => {
    const problem = h("div");
    const ok = h("button", { class: `button ${danger ? "danger solid" : "primary"}` }, confirm);
    const onsubmit = async (/** @type {Event} */ event) => {
      event.preventDefault();
      if (ok.hasAttribute("aria-busy")) return;
      ok.setAttribute("aria-busy", "true");
      try {
        resolve(await submit(new FormData(form)));
        node.close();
      } catch (error) {
        update(problem, errorNotice(error));
      }
      ok.removeAttribute("aria-busy");
      refresh();
    };
    const form = h(
      "form",
      { class: "stack", onsubmit },
      body,
      problem,
      h(
        "footer",
        null,
        button("Cancel", () => node.close()),
        ok,
      ),
    );
    const node = dialog(title, form, { wide });
    node.addEventListener("close", () => resolve(undefined));
  });
}
