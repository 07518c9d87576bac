// Signing in, `rialto ui`, and what a viewer can see and do.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { get } from "node:http";
import { createInterface } from "node:readline";

import { countBytes } from "./browser.js";
import { deploy, lab, newPage, open, rialto, test, until } from "./harness.js";

test("a user signs in with a token, and is signed out when it is revoked", async (t) => {
  const create = ["-o", "json", "token", "create", "--user", "grace", "--role", "viewer", "--namespace", "default"];
  const { token, id } = JSON.parse(await until(() => rialto(create)));
  const page = await newPage(t);
  const received = await countBytes(page);
  const origins = new Set();
  page.on("request", (request) => origins.add(new URL(request.url()).origin));
  await page.goto(`${lab.machines.m1.url}/ui/`);

  await page.getByLabel("Token").fill("wrong");
  await page.keyboard.press("Enter");
  await page.getByRole("alert").getByText("not valid").waitFor();
  await page.getByLabel("Token").fill(token);
  await page.keyboard.press("Enter");
  await page.locator(".machine[data-machine=m3]").waitFor();
  await page.getByRole("figure", { name: "Memory" }).getByText("Used").waitFor();
  await page.getByRole("region", { name: "Lock group" }).getByText("Leader").waitFor();

  t.diagnostic(`the first load took ${received()} bytes`);
  assert.ok(received() > 10_000 && received() < 300_000, `${received()} bytes`);
  assert.deepEqual([...origins], [lab.machines.m1.url]);
  assert.deepEqual(await page.context().cookies(), []);

  await rialto(["token", "revoke", id]);
  await page.getByRole("heading", { name: "Sign in" }).waitFor();
  assert.equal(await page.evaluate(() => sessionStorage.length + localStorage.length), 0);
});

test("the root URL leads to the sign-in, which takes a connect string", async (t) => {
  const create = ["token", "create", "--user", "joan", "--role", "viewer", "--connect-string"];
  const text = await until(() => rialto(create));
  const page = await newPage(t);
  await page.goto(lab.machines.m1.url);
  await page.getByLabel("connect string").fill(text.slice(0, -20));
  await page.keyboard.press("Enter");
  await page.getByRole("alert").getByText("truncated").waitFor();
  await page.getByLabel("connect string").fill(text);
  await page.keyboard.press("Enter");
  await page.getByText("joan").waitFor();

  // Links from earlier versions.
  await page.goto(`${lab.machines.m1.url}/ui/?color=tenant`);
  await page.getByRole("button", { name: "By namespace", pressed: true }).waitFor();
  await page.goto(`${lab.machines.m1.url}/ui/tenants?namespace=default`);
  await page.getByRole("heading", { name: "Namespaces" }).waitFor();
  assert.equal(page.url(), `${lab.machines.m1.url}/ui/namespaces?namespace=default`);
});

test("rialto ui signs in one browser through the Unix socket", async (t) => {
  const child = spawn(lab.cli, ["--socket", lab.machines.m2.socket, "ui", "--no-open"], {
    stdio: ["ignore", "pipe", "ignore"],
  });
  t.after(() => child.kill());
  const [link] = await once(createInterface(child.stdout), "line");
  const page = await newPage(t);
  await page.goto(link);
  await page.getByText("as m2 sees it").waitFor();
  assert.ok(!page.url().includes("code"), page.url());

  const { origin, hash } = new URL(link);
  assert.equal((await fetch(origin)).url, `${origin}/ui/`);
  const again = await fetch(`${origin}/ui/session`, {
    method: "POST",
    body: JSON.stringify({ code: hash.split("=")[1] }),
  });
  assert.equal(again.status, 401);
  const authorization = `Bearer ${await page.evaluate(() => localStorage.getItem("rialto.token"))}`;
  const status = async (/** @type {Record<string, string>} */ headers) => {
    const [response] = await once(get(`${origin}/v1/status`, { headers, agent: false }), "response");
    return response.resume().statusCode;
  };
  assert.equal(await status({ authorization }), 200);
  assert.equal(await status({}), 401);
  assert.equal(await status({ authorization, origin: "http://127.0.0.1:1" }), 403);
  assert.equal(await status({ authorization, host: "other.example" }), 403);

  child.kill();
  await page.getByText("This data may be out of date").first().waitFor();
});

test("a viewer sees only their namespace and cannot change a machine", async (t) => {
  const app = (/** @type {string} */ name) =>
    `name: ${name}\nservices:\n  nap:\n    image: host\n    command: [sleep, "600"]\n    stop_grace_period: 0s\n`;
  await until(() => rialto(["namespace", "create", "viewers", "--allow", "image=host"]).then(() => true));
  await Promise.all([deploy(app("own"), ["--namespace", "viewers"]), deploy(app("foreign"))]);
  t.after(() =>
    Promise.all([rialto(["rm", "--yes", "foreign"]), rialto(["rm", "--yes", "own", "--namespace", "viewers"])]),
  );
  const { page, token } = await open(t, { role: "viewer", namespace: "viewers" });
  await page.getByRole("link", { name: "own.nap.1" }).waitFor();
  assert.equal(await page.getByText("foreign").count(), 0);
  assert.equal(await page.getByRole("link", { name: /What if|Deploy/ }).count(), 0);

  await page.getByRole("link", { name: "Machines", exact: true }).click();
  await page.getByRole("link", { name: "m2" }).waitFor();
  assert.equal(await page.getByRole("button", { name: /Actions|Drain|Invite|Labels/ }).count(), 0);
  for (const route of ["machines/m1/drain", "foresee", "invitations"]) {
    const response = await fetch(`${lab.machines.m1.url}/v1/${route}`, {
      method: "POST",
      headers: { authorization: `Bearer ${token}` },
    });
    assert.equal(response.status, 403, route);
  }
});
