// The controls that several forms share.

import { field } from "../core/dialog.js";
import { h } from "../core/dom.js";

/** A field for names and values, which the browser must not complete or correct. @param {import("../core/dom.js").Attributes} [attributes] */
export function textInput(attributes) {
  return h("input", { required: true, autocomplete: "off", autocapitalize: "off", spellcheck: "false", ...attributes });
}

/** @param {import("../core/dom.js").Attributes} [attributes] */
export function textArea(attributes) {
  return h("textarea", { rows: 2, class: "mono", autocapitalize: "off", spellcheck: "false", ...attributes });
}

/** A checkbox for each name. @param {string} title @param {string[]} names @param {(name: string) => boolean} isChecked */
export function checkboxes(title, names, isChecked) {
  const boxes = names.map((name) => h("input", { type: "checkbox", value: name, checked: isChecked(name) }));
  const choices = boxes.map((box) => field(box.value, box));
  return {
    element: h("fieldset", null, h("legend", null, title), h("div", { class: "choices" }, choices)),
    boxes,
    /** The checked names. It throws if there is none. */
    selected() {
      const checked = boxes.filter((box) => box.checked).map((box) => box.value);
      if (!checked.length) throw new Error(`Select at least one of the ${title.toLowerCase()}`);
      return checked;
    },
  };
}

/** Hides fields, which then need no value. @param {HTMLFieldSetElement} group @param {boolean} isShown */
export function showFields(group, isShown) {
  group.hidden = !isShown;
  group.disabled = !isShown;
}

/** The port at which a service most likely serves HTTP. @param {Api.ServiceSpec | undefined} service */
export function likelyPort(service) {
  const routed = service?.metadata?.options?.routes?.find((route) => route.port)?.port;
  const published = service?.ports?.find((port) => port.container && port.protocol !== "udp")?.container;
  const exposed = Number.parseInt(service?.metadata?.expose?.[0] ?? "");
  return String(routed || published || exposed || "");
}

/** A service of an app, which may have been removed since the form was opened. @param {Api.App} deployed @param {string} name */
export function serviceOf({ app, spec }, name) {
  const service = spec.services?.[name];
  if (!service) throw new Error(`The app ${app} has no service ${name}`);
  return service;
}
