// The findings and the volumes on an app's page.

import assert from "node:assert/strict";
import { mkdirSync, writeFileSync } from "node:fs";

import { TIMEOUT_MS, cheapenKeys, deploy, goTo, lab, open, rialto, test } from "./harness.js";

const exec = (/** @type {string} */ script) => rialto(["exec", "diary.db.1", "--", "sh", "-c", script]);

test("an app's page shows its findings, and backs the app up", async (t) => {
  mkdirSync(`${lab.directory}/backups`);
  writeFileSync(`${lab.directory}/diary.env`, "RESTIC_PASSWORD=word\n");
  await deploy(`name: diary
services: {db: {image: host, command: sleep 3600, stop_grace_period: 0s, volumes: ["pages:/srv"]}}
volumes: {pages: {x-rialto: {backup: {to: ${lab.directory}/backups, secret: key}}}}
secrets: {key: {file: diary.env}}`);
  await exec("echo first >/srv/page");
  const { page } = await open(t, { path: "/apps/diary" });
  page.setDefaultTimeout(2 * TIMEOUT_MS);
  await page.getByText(/serious finding/).waitFor();
  const findings = page.getByRole("region", { name: "Findings" });
  await findings.getByText("volume diary/pages has only one copy").waitFor();
  await findings.getByText("no drill has restored diary").waitFor();
  await page.getByRole("button", { name: "Back up" }).click();
  await page.getByRole("dialog", { name: "Backed up diary" }).getByRole("button", { name: "Close" }).click();
  await cheapenKeys("word");

  await goTo(page, "Overview");
  const row = page.getByRole("region", { name: "Apps" }).getByRole("row", { name: /^diary/ });
  await row.locator("[data-label='Last backup'] time").waitFor();
});

test("the menu and the names of volumes fit a laptop's screen", async (t) => {
  const { page } = await open(t, { path: "/volumes" });
  await page.setViewportSize({ width: 1360, height: 850 });
  assert.equal(
    await page.getByText("diary/pages", { exact: true }).evaluate((name) => name.getClientRects().length),
    1,
  );
  assert.ok(await page.locator(".sidebar nav").evaluate((menu) => menu.scrollHeight <= menu.clientHeight));
});

test("an app's page drills and restores the app", async (t) => {
  t.after(() => rialto(["rm", "--volumes", "--yes", "diary"]));
  const { page } = await open(t, { role: "deployer", path: "/apps/diary" });
  page.setDefaultTimeout(2 * TIMEOUT_MS);
  await page.getByRole("button", { name: "Drill" }).click();
  await page.getByRole("dialog", { name: "The drill of diary passed" }).getByRole("button", { name: "Close" }).click();
  await page.getByText("no drill has restored diary").waitFor({ state: "detached" });

  await exec("echo second >/srv/page");
  await page.getByRole("button", { name: "Restore" }).click();
  await page.getByRole("button", { name: "Show the plan" }).click();
  await page
    .getByRole("dialog", { name: /replace its data/ })
    .getByRole("button", { name: "Restore" })
    .click();
  await page.getByRole("dialog", { name: "Restored diary" }).getByText("rialto app restore").waitFor();
  await rialto(["wait", "diary"]);
  assert.equal(await exec("cat /srv/page"), "first\n");

  await page.keyboard.press("Escape");
  await goTo(page, "Backups");
  await page
    .getByRole("region", { name: "Apps" })
    .getByRole("row", { name: /^diary.*passed/ })
    .waitFor();

  // The backups, the drill and the restore have left tasks behind.
  await goTo(page, "Tasks");
  await page.getByRole("button", { name: /^All/ }).click();
  await page.getByRole("link", { name: "diary.db.1" }).waitFor();
  const system = page.getByRole("link", { name: /^(backup|drill)-/ });
  assert.equal(await system.count(), 0);
  await page.getByLabel("Builds and system tasks").check();
  await system.first().waitFor();
});
