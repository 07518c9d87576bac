// Single sign-on against a real provider: in the dashboard, with `rialto context login`, and for CI jobs.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, writeFileSync } from "node:fs";
import { networkInterfaces } from "node:os";
import { after, before, describe } from "node:test";

import { choose, fault, lab, newPage, open, rialto, test, until } from "./harness.js";
import { CLIENT_SECRET, startProvider } from "./identity-provider.js";

/** @typedef {import("playwright-core").Page} Page */

const CALLBACK = "http://127.0.0.1:7419/callback";
const JOB = { repository: "acme/shop", ref: "refs/heads/main" };
const words = (/** @type {string} */ line) => line.split(" ");
const json = async (/** @type {string} */ line) => JSON.parse(await rialto(words(`-o json ${line}`)));

/** Returns a function that runs the CLI as a user with no contexts at first. */
function newUser() {
  const env = { ...process.env, XDG_CONFIG_HOME: mkdtempSync(`${lab.directory}/user-`) };
  return (/** @type {string} */ line) => {
    const child = spawn(lab.cli, words(line), { env });
    let output = "";
    for (const stream of [child.stdout, child.stderr]) stream.on("data", (text) => (output += text));
    const done = once(child, "close").then(([code]) => ({ code, output }));
    return { child, done, link: () => until(() => /https:\S+state=\S+/.exec(output)?.[0]) };
  };
}

/** Completes the provider's login page. @param {Page} page @param {string} account */
async function logIn(page, account) {
  await page.getByLabel("Account").fill(account);
  await page.getByRole("button", { name: "Continue" }).click();
}

describe("single sign-on", () => {
  /** @type {Awaited<ReturnType<typeof startProvider>>} */
  let provider;
  const clusterRoot = `${lab.directory}/cluster-root.pem`;
  const cluster = `--api ${lab.machines.m2.tls} --api-ca ${clusterRoot}`;
  const rulesAtEachPeer = (/** @type {number} */ count) =>
    until(async () => {
      const at = /** @type {const} */ (["m2", "m3"]);
      const lists = await Promise.all(at.map((at) => rialto(words("-o json sso rule ls"), { at })));
      return lists.every((list) => JSON.parse(list).length === count);
    });

  before(async () => {
    const all = Object.values(networkInterfaces()).flat();
    const address = all.find((one) => one?.family === "IPv4" && !one.internal)?.address ?? "127.0.0.1";
    provider = await startProvider(lab.directory, address, [`${lab.machines.m2.url}/ui/callback`, CALLBACK]);
    const add = (/** @type {string} */ name) => `sso add ${name} --issuer ${provider.issuer} --root ${provider.root}`;
    for (const name of ["sso-shop", "sso-billing"]) await until(() => json(`namespace create ${name}`));
    await assert.rejects(rialto(words(`sso add corp --issuer ${provider.issuer} --client-id rialto`)), /certificate/);
    await rialto(words(`${add("corp")} --client-id rialto --client-secret-stdin`), { input: `${CLIENT_SECRET}\n` });
    await json(`${add("corp")} --client-id rialto --ttl 2h --force`);
    await json(`${add("jobs")} --audience jobs`);
    await json("sso rule add corp --group developers --namespace sso-shop --role deployer");
    await json("sso rule add corp --claim email=*@example.org --namespace sso-billing --role viewer");
    await json(
      `sso rule add jobs --claim repository=acme/* --claim ref=${JOB.ref} --namespace sso-shop --role deployer`,
    );
    writeFileSync(clusterRoot, await rialto(["context", "root"]));
    await rulesAtEachPeer(3);
  });
  after(() => provider?.stop());

  test("a user signs in to the dashboard, and can change to a lower role in more namespaces", async (t) => {
    const page = await newPage(t);
    await page.goto(`${lab.machines.m2.url}/ui/apps`);
    await page.getByRole("button", { name: "Sign in with corp" }).click();
    await logIn(page, "ada");
    await page.getByRole("dialog").getByText("deployer in sso-shop").waitFor();
    await page.getByRole("button", { name: "Sign in as viewer in sso-billing, sso-shop" }).click();
    const whoami = async () => {
      const token = await page.evaluate(() => sessionStorage.getItem("rialto.token"));
      const headers = { authorization: `Bearer ${token}` };
      return /** @type {Api.WhoAmI} */ (await (await fetch(`${lab.machines.m3.url}/v1/whoami`, { headers })).json());
    };
    await until(async () => (await whoami()).role === "viewer");
    await page.getByText("ada@example.org").waitFor();
    assert.equal(page.url(), `${lab.machines.m2.url}/ui/apps`);
    assert.deepEqual(await page.evaluate(() => Object.keys(sessionStorage)), ["rialto.token"]);
    assert.deepEqual(await page.context().cookies(lab.machines.m2.url), []);
    assert.doesNotMatch(await rialto(words("-o json sso ls")), /symbols/);
    assert.doesNotMatch(await rialto(words("secret ls")), /corp/);
  });

  test("the dashboard reports a refusal, and ignores a redirect that it did not ask for", async (t) => {
    const page = await newPage(t);
    await page.goto(`${lab.machines.m2.url}/ui/callback?code=a&state=b`);
    await page.getByRole("alert").getByText("did not begin").waitFor();
    for (const { account, reason } of [
      { account: "nobody", reason: "who is that" },
      // Her address would match a rule if it were verified.
      { account: "eve", reason: "no rule matches this identity, which has the groups sales" },
    ]) {
      await page.getByRole("button", { name: "Sign in with corp" }).click();
      await logIn(page, account);
      await page.getByRole("alert").getByText(reason).waitFor();
    }
  });

  test("the CLI signs in through a browser here or elsewhere, also after its token has ended", async (t) => {
    const [user, page] = [newUser(), await newPage(t)];
    const first = user(`context login prod ${cluster} --no-open`);
    t.after(() => first.child.kill());
    const link = await first.link();
    assert.equal((await fetch(`${CALLBACK}?code=a&state=b`)).status, 404);
    await page.goto(link);
    // The peer that began the sign-in dies.
    await fault("kill-peer", "m2");
    await logIn(page, "ada")
      .then(() => page.getByText("Signed in to Rialto as ada@example.org").waitFor())
      .finally(() => fault("start-peer", "m2"));
    assert.match((await first.done).output, /deployer in sso-shop[^]*--role viewer/);
    const whoami = async () => (await user("--context prod -o json whoami").done).output;
    const { token_id } = JSON.parse(await whoami());
    await until(() => json(`token revoke ${token_id}`));
    await until(async () => /revoked[^]*rialto context login/.test(await whoami()));
    assert.ok((await user("context ls").done).output.includes(lab.machines.m3.tls));

    const second = user("context login prod --role viewer --no-open");
    t.after(() => second.child.kill());
    const redirect = await page.context().request.get(await second.link(), { maxRedirects: 0 });
    second.child.stdin.write(`not an address\n${redirect.headers().location}\n`);
    assert.equal((await second.done).code, 0);
    assert.deepEqual(JSON.parse(await whoami()).namespaces, ["sso-billing", "sso-shop"]);
  });

  test("one peer finishes the sign-in that another began, once", async (t) => {
    const request = { provider: "corp", redirect_uri: `${lab.machines.m2.url}/ui/callback` };
    const begun = await fetch(`${lab.machines.m1.url}/v1/sso/begin?${new URLSearchParams(request)}`);
    const { url, verifier } = /** @type {Api.SignInStart} */ (await begun.json());
    const page = await newPage(t);
    await page.goto(url);
    const [redirect] = await Promise.all([page.waitForRequest(/\/ui\/callback\?/), logIn(page, "ada")]);
    const body = JSON.stringify({ ...request, verifier, code: new URL(redirect.url()).searchParams.get("code") });
    const finish = async () => (await fetch(`${lab.machines.m3.url}/v1/sso/finish`, { method: "POST", body })).status;
    assert.deepEqual([await finish(), await finish()], [200, 401]);
  });

  test("wrong codes reach the provider at a limited rate", async () => {
    const body = JSON.stringify({ provider: "corp", redirect_uri: CALLBACK, verifier: "v".repeat(43), code: "wrong" });
    const finish = async () => (await fetch(`${lab.machines.m3.url}/v1/sso/finish`, { method: "POST", body })).status;
    const began = performance.now();
    const refused = (await Promise.all(Array.from({ length: 20 }, finish))).filter((status) => status === 401).length;
    const seconds = (performance.now() - began) / 1000;
    assert.ok(refused >= 8 && refused <= 8 * (seconds + 1), `${refused} in ${seconds} s`);
  });

  test("a CI job exchanges its identity token, unless that is expired, foreign or unsigned", async () => {
    const user = newUser();
    const exchange = (/** @type {string} */ token) => {
      const { child, done } = user(`context login ci ${cluster} --identity-token -`);
      child.stdin.end(`${token}\n`);
      return done;
    };
    const valid = await provider.jobToken(JOB);
    assert.match((await exchange(valid)).output, /signed in as acme-shop@jobs, deployer in sso-shop/);
    assert.equal((await user("--context ci ps").done).code, 0);
    assert.equal((await user("--context ci --namespace sso-billing ps").done).code, 4);
    for (const { token, reason } of [
      { token: await provider.jobToken(JOB, { seconds: -5 }), reason: /has expired/ },
      { token: await provider.foreignToken(JOB), reason: /not signed by a key of the provider/ },
      {
        token: `${Buffer.from('{"alg":"none"}').toString("base64url")}.${valid.split(".")[1]}.`,
        reason: /is not signed\n/,
      },
      { token: await provider.jobToken(JOB, { audience: "rialto" }), reason: /issuer and audience/ },
      { token: await provider.jobToken({ ...JOB, ref: "refs/heads/topic" }), reason: /no rule matches/ },
    ]) {
      const { code, output } = await exchange(token);
      assert.match(output, reason);
      assert.equal(code, 4);
    }
    await provider.rotateKey();
    await until(async () => (await exchange(await provider.jobToken(JOB))).code === 0);
    assert.match((await exchange(valid)).output, /not signed by a key/);

    await rialto(words("namespace rm sso-shop"), { at: "m2" });
    await rialto(words("namespace create sso-shop"), { at: "m2" });
    assert.match((await exchange(await provider.jobToken(JOB))).output, /no rule matches/);
  });

  test("an administrator manages providers and rules in the dashboard, and a removal revokes tokens", async (t) => {
    const { page } = await open(t, { path: "/sign-on" });
    const confirm = (/** @type {string} */ name) =>
      page.getByRole("dialog").getByRole("button", { name, exact: true }).click();
    await choose(
      page.getByRole("region", { name: "Providers" }).getByRole("row", { name: /^jobs/ }),
      "Remove provider jobs",
    );
    await confirm("Remove");
    await page.getByText("Removed provider jobs").waitFor();
    await page.getByRole("button", { name: "New provider" }).click();
    await page.getByLabel("Name", { exact: true }).fill("forge");
    await page.getByLabel("Used by").selectOption("ci");
    await page.getByLabel("Issuer URL").fill(provider.issuer);
    await page.getByLabel("Client ID or audience").fill("jobs");
    await page.getByLabel("Private authority").fill(readFileSync(provider.root, "utf8"));
    await confirm("Add");
    await choose(page.getByRole("row").filter({ hasText: "forge" }), "Add rule");
    await page.getByLabel("Claims").fill("repository=acme/shop");
    await confirm("Add");
    const rule = page.getByRole("row").filter({ hasText: "repository=acme/shop" });
    await rule.waitFor();

    const body = JSON.stringify({ identity_token: await provider.jobToken(JOB) });
    const exchange = () => fetch(`${lab.machines.m1.url}/v1/sso/exchange`, { method: "POST", body });
    const { issued } = /** @type {Api.SignedIn} */ (await (await exchange()).json());
    assert.deepEqual([issued.role, issued.namespaces, issued.created_by], ["viewer", ["default"], "sso forge"]);
    await rule.getByRole("button", { name: "Remove rule" }).click();
    await confirm("Remove");
    await page.getByText("revoked 1 token").waitFor();
    assert.equal((await exchange()).status, 403);

    provider.stop();
    const signedIn = async () => /sso (corp|forge)/.test(await rialto(words("-o json token ls")));
    assert.ok(await signedIn());
    for (const name of ["corp", "forge"]) await json(`sso rm ${name}`);
    assert.ok(!(await signedIn()));
    assert.deepEqual(await json("sso rule ls"), []);
    await rialto(words("namespace rm sso-shop sso-billing"));
  });
});
