// The machine pages, the paths in the picture, the keyboard and the phone layout.

import assert from "node:assert/strict";

import { HOSTILE, open, rialto, test, until } from "./harness.js";

test("an administrator labels and drains a machine, and invites another", async (t) => {
  const { page } = await open(t);
  const dialog = page.getByRole("dialog");
  await page.locator("[data-machine=m1] .pick").focus();
  await page.keyboard.press("ArrowRight");
  await page.keyboard.press("Enter");
  await page.getByRole("heading", { name: "m2" }).waitFor();

  await page.getByRole("button", { name: "Labels" }).click();
  await dialog.getByRole("textbox").fill(HOSTILE.replaceAll("=", ""));
  await dialog.getByRole("button", { name: "Save" }).click();
  await dialog.getByRole("alert").getByText('<b id"hostile">').waitFor();
  await dialog.getByRole("textbox").fill(`note=${HOSTILE}`);
  await dialog.getByRole("button", { name: "Save" }).click();
  await page.locator(".chip", { hasText: `note=${HOSTILE}` }).waitFor();

  await page.getByRole("button", { name: "Drain" }).click();
  await dialog.getByRole("button", { name: "Drain" }).click();
  await page.getByRole("button", { name: "Force drain" }).click();
  const forced = page.waitForResponse((response) => /\/drain\?.*force=true/.test(response.url()));
  await dialog.getByRole("button", { name: "Force", exact: true }).click();
  assert.equal((await forced).status(), 200);
  await page.getByRole("button", { name: "End drain" }).click();
  await page.getByRole("button", { name: "Drain", exact: true }).waitFor();

  await page.keyboard.type("gm");
  await page.getByRole("button", { name: "Invite a machine" }).click();
  await dialog.getByLabel("Number of machines").fill("77");
  await page.keyboard.press("Enter");
  await dialog.getByText("RIALTO_JOIN=").waitFor();
  await page.keyboard.press("Escape");
  const invitation = page.getByRole("row").filter({ has: page.getByRole("cell", { name: "77", exact: true }) });
  const id = await invitation.locator("code").innerText();
  await invitation.getByRole("button", { name: "Revoke" }).click();
  await dialog.getByRole("button", { name: "Revoke" }).click();
  await until(async () => !(await rialto(["-o", "json", "invite", "ls"])).includes(id));

  await page.setViewportSize({ width: 375, height: 700 });
  assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 375);
  await page.getByRole("button", { name: "Menu" }).click();
  await page.getByRole("link", { name: "Overview" }).click();
  await page.locator("[data-machine=m3]").waitFor();
  assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 375);
});

test("the picture shows each path, and groups the machines by site", async (t) => {
  const { page } = await open(t);
  const path = (/** @type {string} */ name) => page.locator(`[data-machine=${name}] .path`);
  await path("m2")
    .getByText(/^direct, not encrypted, [\d.]+\sms$/)
    .waitFor();
  assert.equal(await page.locator(".site").count(), 0);

  // The lab has one site, so this overview replaces the peer's.
  const machine = { state: "alive", cpu: [0, 1000], memory: [0, 1024], tasks: {} };
  const relayed = { state: "ok", kind: "relayed", relay: "c1", transport: "tcp", encrypted: true, round_trip_ms: 61.3 };
  const machines = {
    a: { ...machine, name: "h1", site: HOSTILE },
    b: { ...machine, name: "c1", path: { state: "silent", kind: "direct", transport: "udp", encrypted: true } },
    c: { ...machine, name: "o1", site: "office", path: relayed },
  };
  const body = `${JSON.stringify({ this: "a", machines, pending: {}, warnings: [] })}\n`;
  await page.route("**/v1/overview*", (route) => route.fulfill({ body }));
  await page.reload();
  await page.locator("[data-site=office] [data-machine=o1]").waitFor();
  assert.equal(await page.locator(".site").count(), 3);
  assert.equal(await path("o1").innerText(), "relayed through c1 over TCP, encrypted, 61\u00a0ms");
  assert.equal(await path("c1").innerText(), "direct, encrypted, silent");
  await page.getByText("The path from h1 to c1 is silent.").waitFor();
});
