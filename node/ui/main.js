// Starts the dashboard: signs the user in, then shows the view that the URL names.

import { ApiError, api } from "./core/api.js";
import { h } from "./core/dom.js";
import { currentPath, href, match, startRouter } from "./core/router.js";
import { forgetToken, homeNamespace, session, storeToken, token } from "./core/session.js";
import { finishSignIn } from "./core/sign-on.js";
import { empty, errorState } from "./core/states.js";
import { routes } from "./routes.js";
import { applyTheme, shell, startShortcuts } from "./shell.js";
import { offerOtherRoles, signIn } from "./views/sign-in.js";

const app = /** @type {HTMLElement} */ (document.getElementById("app"));
let leaving = new AbortController();

/** Ends the requests and dialogs of the current view. */
function leave() {
  leaving.abort();
  leaving = new AbortController();
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();
  return leaving.signal;
}

/** Loads the user of the stored token. */
async function identify() {
  const query = { namespace: null };
  const [user, { namespaces }] = await Promise.all([
    api.get("/v1/whoami", { query }),
    api.get("/v1/namespaces", { query }),
  ]);
  session.user = user;
  session.namespaces = namespaces.map((/** @type {Api.Namespace} */ namespace) => namespace.name);
}

/** @param {unknown} [reason] */
function showSignIn(reason) {
  leave();
  document.title = "Sign in · Rialto";
  const submit = async (/** @type {string} */ value, /** @type {boolean} */ remember) => {
    storeToken(value, remember);
    await identify().catch((error) => {
      forgetToken();
      throw error;
    });
    await render();
  };
  app.replaceChildren(signIn(submit, reason));
  app.querySelector("input")?.focus();
}

/** @param {unknown} [reason] */
function signOut(reason) {
  forgetToken();
  showSignIn(reason);
}

async function render() {
  if (!session.user) return;
  const signal = leave();
  const query = new URLSearchParams(location.search);
  session.namespace = query.get("namespace") ?? homeNamespace();
  const found = match(routes);
  const root = h("main", { tabindex: -1 });
  document.title = [Object.values(found?.params ?? {})[0], found?.route.title, "Rialto"].filter(Boolean).join(" · ");
  app.replaceChildren(...shell(root, signal, () => signOut()));
  root.focus();
  scrollTo(0, 0);
  if (!found)
    return root.append(
      empty("This page does not exist", "Check the address.", h("a", { href: href("/") }, "Go to the overview")),
    );
  try {
    const view = await found.route.load();
    if (!signal.aborted) await view({ root, params: found.params, query, signal });
  } catch (error) {
    if (!signal.aborted) root.replaceChildren(errorState(error));
  }
}

/** Exchanges the single-use code in a link from `rialto ui` for the key of its session. */
async function redeemCode() {
  const code = new URLSearchParams(location.hash.slice(1)).get("code");
  if (!code) return;
  history.replaceState(null, "", location.pathname + location.search);
  try {
    storeToken((await api.post("/ui/session", { code }, { query: { namespace: null } })).key, true);
  } catch (error) {
    // A browser that has used the link before still has the key.
    if (!token()) throw error;
  }
}

async function start() {
  try {
    await redeemCode();
    const signedIn = await finishSignIn();
    if (!token()) return showSignIn();
    await identify();
    await render();
    if (signedIn) offerOtherRoles(signedIn);
  } catch (error) {
    if (error instanceof ApiError && error.status === 401) signOut(error);
    else showSignIn(error);
  }
}

// Links from earlier versions have this path.
if (/^\/tenants\/?$/.test(currentPath()))
  history.replaceState(null, "", `/ui/namespaces${location.search}${location.hash}`);
// The view's code loads while the user is identified. `render` reports a failure.
match(routes)
  ?.route.load()
  .catch(() => {});
applyTheme();
startRouter(render);
startShortcuts();
addEventListener("rialto:unauthorized", (event) => signOut(/** @type {CustomEvent} */ (event).detail));
addEventListener("hashchange", start);
await start();
