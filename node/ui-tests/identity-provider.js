// Runs the package oidc-provider over TLS, with a private authority and a login page that needs no password.

import { execFileSync } from "node:child_process";
import { generateKeyPairSync, randomUUID } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, readFileSync } from "node:fs";
import { createServer } from "node:https";
import { createRequire } from "node:module";

export const CLIENT_SECRET = "a secret: with+symbols";
/** @type {Record<string, object>} */
const ACCOUNTS = {
  ada: { email: "ada@example.org", email_verified: true, groups: ["developers"] },
  eve: { email: "eve@example.org", email_verified: false, groups: ["sales"] },
};
const LOGIN_PAGE = `<!doctype html><form><label>Account <input name="account"></label><button>Continue</button></form>`;

/** Creates an authority and a certificate for an IP address. @param {string} directory @param {string} address */
function certify(directory, address) {
  const cwd = mkdtempSync(`${directory}/provider-`);
  const request = (/** @type {string} */ name, /** @type {string} */ more) => {
    const common = `req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=${name}`;
    execFileSync("openssl", `${common} -keyout ${name}.key -out ${name}.pem ${more}`.trim().split(" "), {
      cwd,
      stdio: "ignore",
    });
  };
  request("root", "");
  request(
    "server",
    `-CA root.pem -CAkey root.key -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:${address}`,
  );
  return { root: `${cwd}/root.pem`, key: readFileSync(`${cwd}/server.key`), cert: readFileSync(`${cwd}/server.pem`) };
}

/** Creates a provider with a new key. @param {string} issuer @param {string[]} redirects */
async function create(issuer, redirects) {
  const { default: Provider } = await import(createRequire(`${process.env.RIALTO_UI_TOOLS}/`).resolve("oidc-provider"));
  const key = generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey.export({ format: "jwk" });
  const lifetimes = ["AccessToken", "Grant", "IdToken", "Interaction", "Session"].map((name) => [name, 600]);
  return new Provider(issuer, {
    clients: ["rialto", "jobs"].map((id) => ({
      client_id: id,
      client_secret: CLIENT_SECRET,
      redirect_uris: redirects,
    })),
    claims: { email: ["email", "email_verified"], profile: ["name"], groups: ["groups"] },
    cookies: { keys: [randomUUID()] },
    features: { devInteractions: { enabled: false } },
    findAccount: (/** @type {unknown} */ _, /** @type {string} */ sub) => ({
      accountId: sub,
      claims: () => ({ sub, ...ACCOUNTS[sub] }),
    }),
    jwks: { keys: [key] },
    pkce: { required: () => true },
    // The default page loads a font from another site.
    renderError: (/** @type {{body: unknown}} */ context, /** @type {unknown} */ error) => (context.body = error),
    ttl: Object.fromEntries(lifetimes),
  });
}

/**
 * Serves the login page. Submitting it gives consent too, and an unknown account is refused.
 * @param {any} provider @param {import("node:http").IncomingMessage} request @param {import("node:http").ServerResponse} response
 */
async function logIn(provider, request, response) {
  const accountId = new URL(request.url ?? "", provider.issuer).searchParams.get("account");
  if (!accountId) return response.setHeader("content-type", "text/html").end(LOGIN_PAGE);
  if (!ACCOUNTS[accountId])
    return provider.interactionFinished(request, response, {
      error: "access_denied",
      error_description: "who is that",
    });
  const { params } = await provider.interactionDetails(request, response);
  const grant = new provider.Grant({ accountId, clientId: params.client_id });
  grant.addOIDCScope(params.scope);
  return provider.interactionFinished(request, response, {
    login: { accountId },
    consent: { grantId: await grant.save() },
  });
}

/** @param {string} directory @param {string} address @param {string[]} redirects The registered redirect URIs. */
export async function startProvider(directory, address, redirects) {
  const { root, ...tls } = certify(directory, address);
  const server = createServer(tls).listen(0, address);
  await once(server, "listening");
  // A failed test must not keep the run from ending.
  server.unref();
  const issuer = `https://${address}:${/** @type {import("node:net").AddressInfo} */ (server.address()).port}`;
  let provider = await create(issuer, redirects);
  server.on("request", (request, response) =>
    request.url?.startsWith("/interaction/")
      ? logIn(provider, request, response)
      : provider.callback()(request, response),
  );

  /** @param {any} signer @param {Record<string, string>} claims @param {{audience?: string, seconds?: number}} [options] */
  async function sign(signer, claims, { audience = "jobs", seconds = 300 } = {}) {
    const token = new signer.IdToken({}, { client: await signer.Client.find(audience) });
    for (const [name, value] of Object.entries({ sub: "job", ...claims })) token.set(name, value);
    return /** @type {string} */ (
      await token.issue({ use: "idtoken", expiresAt: Math.floor(Date.now() / 1000) + seconds })
    );
  }
  return {
    issuer,
    root,
    /** The identity token of a CI job. @param {Record<string, string>} claims @param {Parameters<typeof sign>[2]} [options] */
    jobToken: (claims, options) => sign(provider, claims, options),
    /** The same from another provider that uses this one's name. @param {Record<string, string>} claims */
    foreignToken: async (claims) => sign(await create(issuer, redirects), claims),
    rotateKey: async () => void (provider = await create(issuer, redirects)),
    stop: () => server.close().closeAllConnections(),
  };
}
