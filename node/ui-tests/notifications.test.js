// The targets of notifications.

import assert from "node:assert/strict";

import { choose, lab, open, rialto, test, until } from "./harness.js";

test("an administrator adds a target, sees why its test fails, and removes it", async (t) => {
  const { page } = await open(t, { path: "/notifications" });
  await page.getByRole("button", { name: "New target" }).click();
  const form = page.getByRole("dialog");
  await form.getByLabel("Name", { exact: true }).fill("pager");
  await form.getByLabel("Incidents of").selectOption("cluster");
  await form.getByLabel(/^URL/).fill(`${lab.machines.m2.url}/hidden-path`);
  await form.getByRole("button", { name: "Add" }).click();

  const row = page.getByRole("row").filter({ hasText: "pager" });
  await row.getByText("the whole cluster").waitFor();
  await choose(row, "Test");
  await page
    .getByText(/responded with status 40/)
    .first()
    .waitFor();
  assert.doesNotMatch(await page.locator("body").innerText(), /hidden-path/);

  await choose(row, "Remove pager");
  await page.getByRole("dialog").getByRole("button", { name: "Remove" }).click();
  await until(async () => !(await rialto(["notify", "ls"])).includes("pager"));
});
