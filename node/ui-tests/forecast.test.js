// The card with the standing forecast.

import assert from "node:assert/strict";

import { HOSTILE, choose, open, rialto, test } from "./harness.js";

test("the overview shows the standing forecast, and an administrator switches it", async (t) => {
  const { page } = await open(t);
  const card = page.getByRole("region", { name: "Forecast" });
  await choose(card, "Switch off");
  await card.getByText("Switched off").waitFor();
  assert.match(await rialto(["forecast"]), /switched off/);
  await card.getByRole("button", { name: "Switch on" }).click();
  await card.getByRole("button", { name: "Switch on" }).waitFor({ state: "detached" });

  // The other tests keep changing the cluster, so this answer replaces the peer's.
  const summary = "the loss of one machine can cause an outage";
  const risks = [{ text: `if ${HOSTILE} is lost, shop.db stays down: the only copy of volume shop/data` }];
  const json = { mode: "auto", state: "current", summary, checked_at: new Date().toISOString(), risks };
  await page.route("**/v1/forecast*", (route) => route.fulfill({ json }));
  await card.getByRole("listitem").getByText(`If ${HOSTILE} is lost, shop.db stays down`).waitFor();
});
