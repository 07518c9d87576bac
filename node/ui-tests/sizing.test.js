// The comparison of reservations with use, and the charts of that use.

import assert from "node:assert/strict";

import { deploy, lab, open, rialto, test, tokenFor, until } from "./harness.js";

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

const HUNGRY = `name: hungry
services:
  web: {image: host, command: [sleep, "600"], stop_grace_period: 0s, mem_limit: 32m}
`;

test("a page that opens after a kill shows the memory before it, also on a phone", async (t) => {
  await deploy(HUNGRY);
  const headers = { Authorization: `Bearer ${await tokenFor("viewer")}` };
  /** @returns {Promise<Api.ServiceSamples>} */
  const stored = async () =>
    (await (await fetch(`${lab.machines.m1.url}/v1/apps/hungry/samples`, { headers })).json()).services[0];
  await until(async () => (await stored()).points.some((point) => point.used));

  // `tail` keeps a line without an end in memory.
  await assert.rejects(rialto(["exec", "hungry.web.1", "sh", "-c", "head -c 100000000 /dev/zero | tail >/dev/null"]));
  await until(async () => (await stored()).kills.length);

  const { page } = await open(t, { role: "viewer", path: "/apps/hungry/resources" });
  await page.setViewportSize({ width: 375, height: 700 });
  const memory = page.getByRole("figure", { name: "Memory of web" });
  await memory
    .getByTitle(/web\.1 .* memory/)
    .first()
    .waitFor();
  await memory.getByTitle(/Release by/).waitFor();
  assert.match(await memory.innerText(), /Used\s*[\d.]+ [KM]iB\s*Limit\s*32 MiB/);

  await page
    .getByRole("button", { name: /web\.1 .* memory/ })
    .first()
    .click();
  await page.getByText("The hour around").waitFor();
  assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth));

  // Only a process of the task was killed, so the service works.
  await page.getByText("running", { exact: true }).first().waitFor();
  assert.equal(await page.getByText("failing", { exact: true }).count(), 0);
  await rialto(["rm", "--yes", "hungry"]);
});
