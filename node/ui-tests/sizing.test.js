// The comparison of reservations with use.

import assert from "node:assert/strict";

import { deploy, open, rialto, test, until } from "./harness.js";

const COMPOSE = `name: roomy
services:
  web: {image: host, command: [sleep, "600"], stop_grace_period: 0s, mem_reservation: 48m}
`;

test("a viewer sees a service's reservation, and its recommendation once there is one", async (t) => {
  await deploy(COMPOSE);
  const { page } = await open(t, { role: "viewer", path: "/sizing" });
  const row = page.getByRole("row").filter({ hasText: "roomy.web" });
  await until(async () => /of 48 MiB/.test(await row.innerText()));

  // A real measurement takes half a minute, and `lab_sizing` waits for one.
  await page.route("**/v1/advice*", async (route) => {
    const advice = /** @type {Api.Advice} */ (await (await route.fetch()).json());
    const used = { cpu_millis: 200, memory_bytes: 12 << 20 };
    const recommended = { cpu_millis: 300, memory_bytes: 18 << 20 };
    const services = advice.services.map((one) => ({ ...one, used, recommended, provisional: true }));
    await route.fulfill({ json: { ...advice, services, machines_freed: -2 } });
  });
  await page.reload();
  await row.getByText("provisional").waitFor();
  assert.match(await row.innerText(), /0\.2 of 0\.1 cores\s+0\.3 cores\s+12 of 48 MiB\s+18 MiB/);
  await page.getByText("More machines needed").waitFor();
  await rialto(["rm", "--yes", "roomy"]);
});
