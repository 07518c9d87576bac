// The sign-in page.

import { dialog, field } from "../core/dialog.js";
import { h, update } from "../core/dom.js";
import { listed } from "../core/format.js";
import { icon } from "../core/icons.js";
import { beginSignIn, providers } from "../core/sign-on.js";
import { errorNotice, notice, prose } from "../core/states.js";
import { action, button } from "../core/widgets.js";

const CONNECT_PREFIX = "rialto-connect1.";

/** Returns the token in a connect string, or else the text itself. @param {string} text */
function tokenIn(text) {
  if (!text.startsWith(CONNECT_PREFIX)) return text;
  try {
    const encoded = text.slice(CONNECT_PREFIX.length).replaceAll("-", "+").replaceAll("_", "/");
    const { token } = JSON.parse(atob(encoded));
    if (typeof token === "string" && /^[!-~]+$/.test(token)) return token;
  } catch {
    // The parser's message would quote the token.
  }
  throw new Error("The connect string is truncated or corrupt.");
}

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
    title: "A token or a connect string has no spaces",
  });
  const remember = h("input", { type: "checkbox" });
  const problem = h("div", null, reason ? errorNotice(reason) : null);
  const onsubmit = async (/** @type {Event} */ event) => {
    event.preventDefault();
    try {
      await submit(tokenIn(token.value.trim()), remember.checked);
    } catch (error) {
      update(problem, errorNotice(error));
    }
  };
  const withProvider = (/** @type {string} */ provider) => {
    const begin = () =>
      beginSignIn({ provider, remember: remember.checked }).catch((error) => update(problem, errorNotice(error)));
    return button(`Sign in with ${provider}`, begin, { kind: "primary" });
  };
  void providers().then((names) => problem.after(...names.map(withProvider)));
  const form = h(
    "form",
    { class: "card", onsubmit },
    h("h1", null, "Sign in"),
    problem,
    field("Token or connect string", token, "An administrator creates one with `rialto token create`."),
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

/**
 * A token has one role. This offers the user's lower roles that reach more namespaces.
 * @param {Api.SignedIn & {choice: import("../core/sign-on.js").Choice}} signedIn
 */
export function offerOtherRoles({ issued, alternatives, choice }) {
  if (!alternatives.length || choice.role) return;
  const describe = (/** @type {Api.SsoAccess} */ { role, namespaces }) => `${role} in ${listed(namespaces)}`;
  const offer = dialog("Choose a role", [
    h("p", null, "You have different roles in different namespaces. A sign-in has one of them."),
    button(`Continue as ${describe(issued)}`, () => offer.close(), { kind: "primary" }),
    alternatives.map((one) => action(`Sign in as ${describe(one)}`, () => beginSignIn({ ...choice, role: one.role }))),
  ]);
}
