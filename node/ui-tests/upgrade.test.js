// The card about an upgrade.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { copyFileSync } from "node:fs";

import { lab, open, rialto, test } from "./harness.js";

test("an administrator sees why an upgrade has stopped, and dismisses it", async (t) => {
  const [key, file] = [`${lab.directory}/foreign-key`, `${lab.directory}/<b id=hostile>`];
  copyFileSync("/bin/false", file);
  execFileSync("ssh-keygen", ["-q", "-t", "ed25519", "-N", "", "-f", key]);
  execFileSync("ssh-keygen", ["-q", "-Y", "sign", "-n", "rialto-package", "-f", key, file]);
  await assert.rejects(rialto(["upgrade", "--machine", "m2", file]), /the upgrade stopped at m2/);

  const { page } = await open(t);
  await page.getByRole("link", { name: "Machines", exact: true }).click();
  const card = page.locator(".upgrade");
  await card.getByText("the upgrade stopped at m2").waitFor();
  await card.getByText("<b id=hostile>").waitFor();
  await card.getByRole("row", { name: /^m2 failed/ }).waitFor();
  await card.getByRole("button", { name: "Dismiss" }).click();
  await card.getByRole("heading").waitFor({ state: "detached" });
  assert.match(await rialto(["upgrade", "status"]), /no upgrade/);
});
