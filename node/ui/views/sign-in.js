// The sign-in page.

import { field } from "../core/dialog.js";
import { h, update } from "../core/dom.js";
import { icon } from "../core/icons.js";
import { errorNotice, notice, prose } from "../core/states.js";

/**
 * @param {(token: string, remember: boolean) => Promise<void>} submit
 * @param {unknown} [reason] Why the last session ended.
 */
export function signIn(submit, reason) {
  const token = h("input", {
    type: "password",
    required: true,
    autocomplete: "off",
    pattern: "\\s*[!-~]+\\s*",
    title: "A token has no spaces",
  });
  const remember = h("input", { type: "checkbox" });
  const problem = h("div", null, reason ? errorNotice(reason) : null);
  const onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    submit(token.value.trim(), remember.checked).catch((error) => update(problem, errorNotice(error)));
  };
  const form = h(
    "form",
    { class: "card", onsubmit },
    h("h1", null, "Sign in"),
    problem,
    field("Token", token, "An administrator creates one with `rialto token create`."),
    field("Stay signed in on this device", remember),
    !isSecureContext &&
      notice(
        "warn",
        "This connection is not encrypted.",
        prose("Others on the network can read the token. Use `rialto ui` or the peer's TLS port."),
      ),
    h("button", { class: "button primary" }, "Sign in"),
  );
  const other = h("p", { class: "muted" }, prose("Or run `rialto ui`, which opens the dashboard signed in."));
  return h("main", { class: "sign-in" }, h("div", { class: "brand" }, icon("logo"), "Rialto"), form, other);
}
