// The audit log.

import assert from "node:assert/strict";

import { HOSTILE, lab, open, rialto, test } from "./harness.js";

test("an administrator finds a change and a refusal, and sets the retention", async (t) => {
  await rialto(["secret", "set", "audited"], { input: "hunter2", at: "m2" });
  await rialto(["secret", "rm", "audited"], { at: "m2" });
  const refused = await fetch(`${lab.machines.m1.url}/v1/apps/${encodeURIComponent(HOSTILE)}`, { method: "DELETE" });
  assert.equal(refused.status, 401);

  const { page } = await open(t, { path: "/audit" });
  const rows = page.getByRole("row");
  const change = rows.filter({ hasText: "secrets.set" }).filter({ hasText: "audited" });
  assert.match(await change.innerText(), /root\s+socket at m2\s+default\s+secrets\.set\s+audited\s+ok/);
  await page.getByRole("button", { name: "Refused" }).click();
  await change.waitFor({ state: "detached" });
  await rows.filter({ hasText: HOSTILE }).waitFor();

  await page.getByRole("button", { name: "Retention" }).click();
  await page.getByLabel("Days").fill("30");
  await page.getByRole("button", { name: "Save" }).click();
  await page.getByText("Entries are kept for 30 days.").waitFor();
});
