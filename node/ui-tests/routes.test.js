// The list of routes, and the links on an app's page.

import assert from "node:assert/strict";

import { deploy, open, rialto, test, until } from "./harness.js";

const COMPOSE = `name: site
services:
  web:
    image: host
    command: busybox httpd -f -p 8000 -h /tmp
    stop_grace_period: 0s
    x-rialto:
      routes:
        - {host: site.test, port: 8000}
        - {host: "*.site.test", port: 8000}
        - {host: site.example.com, redirect: "https://site.test/?<b/id=hostile>"}
`;

test("a viewer sees the routes, and an app links to its URLs", async (t) => {
  await deploy(COMPOSE);
  const { page } = await open(t, { role: "viewer", path: "/routes" });
  const row = (/** @type {string} */ url) => page.getByRole("row").filter({ hasText: url });
  const served = page.getByRole("row").filter({ has: page.getByRole("link", { name: "https://site.test" }) });
  await until(async () => /site\.web\s+1 ready\s+cluster\s+0\/s/.test(await served.innerText()));
  assert.match(await row("https://site.example.com").innerText(), /redirect\s+to \S+<b\/id=hostile>.*ACME/s);
  assert.equal(await row("https://*.site.test").getByRole("link", { name: "https:" }).count(), 0);

  await served.getByRole("link", { name: "site.web" }).click();
  await page.getByRole("heading", { name: "Services" }).waitFor();
  assert.equal(await page.getByRole("link", { name: "https://site.test" }).getAttribute("href"), "https://site.test");

  await rialto(["stop", "site"]);
  await served.getByText("stopped").waitFor();
  await rialto(["rm", "--yes", "site"]);
  await page.keyboard.type("gr");
  await page.getByText("No routes").waitFor();
});
