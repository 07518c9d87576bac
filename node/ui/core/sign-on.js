// Signs in at an identity provider. The tab's session storage holds the sign-in while the browser is there.

import { api } from "./api.js";
import { storeToken } from "./session.js";

const PENDING = "rialto.sign-in";
const CALLBACK = "/ui/callback";
const query = { namespace: null };

/** @typedef {{provider: string, remember: boolean, role?: Api.Role}} Choice */

/** The address to which a provider sends the browser. */
export function redirectUri() {
  return location.origin + CALLBACK;
}

/** The providers for people. `rialto ui` and a peer that is down offer none. @returns {Promise<string[]>} */
export async function providers() {
  return (await api.get("/v1/sso", { query }).catch(() => ({ providers: [] }))).providers;
}

/** Leaves the dashboard for the provider's page. @param {Choice} choice */
export async function beginSignIn(choice) {
  /** @type {Api.SignInStart} */
  const { url, state, verifier } = await api.get("/v1/sso/begin", {
    query: { ...query, provider: choice.provider, redirect_uri: redirectUri() },
  });
  sessionStorage.setItem(
    PENDING,
    JSON.stringify({ choice, state, verifier, view: location.pathname + location.search }),
  );
  location.assign(url);
}

/**
 * If a provider has just redirected the browser, stores the new token and restores the URL of the earlier view.
 * @returns {Promise<(Api.SignedIn & {choice: Choice}) | undefined>}
 */
export async function finishSignIn() {
  if (location.pathname !== CALLBACK) return;
  const given = new URLSearchParams(location.search);
  const pending = JSON.parse(sessionStorage.getItem(PENDING) ?? "null");
  sessionStorage.removeItem(PENDING);
  history.replaceState(null, "", pending?.view ?? "/ui/");
  if (!pending || pending.state !== given.get("state")) throw new Error("This tab did not begin that sign-in.");
  const { choice, verifier } = pending;
  const code = given.get("code");
  if (!code)
    throw new Error(`The provider refused the sign-in: ${given.get("error_description") ?? given.get("error")}`);
  const { provider, role, remember } = choice;
  const body = { provider, role, verifier, code, iss: given.get("iss"), redirect_uri: redirectUri() };
  /** @type {Api.SignedIn} */
  const signedIn = await api.post("/v1/sso/finish", body, { query });
  storeToken(signedIn.issued.token, remember);
  return { ...signedIn, choice };
}
