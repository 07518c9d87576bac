// The forecast of a machine's failure, and the failure itself. This file runs last, because m3 stays off.

import assert from "node:assert/strict";

import { deploy, fault, lab, open, rialto, test, tokenFor, until } from "./harness.js";

const APP = `
name: moving
services:
  web:
    image: host
    command: [sleep, "600"]
    deploy:
      replicas: 3
  pinned:
    image: host
    command: [sleep, "600"]
    deploy:
      placement:
        constraints: [node.hostname == m3]
`;

test("what if moves the tasks in the picture and changes nothing", async (t) => {
  await deploy(APP);
  const { page } = await open(t, { path: "/what-if" });
  const onM3 = page.locator("[data-machine=m3] [data-task^='moving.web']").first();
  const task = await onM3.getAttribute("data-task");
  await page.getByRole("button", { name: /^m3:/ }).click();
  await page.getByText(/If m3 fails: .*no machine/).waitFor();
  await page.locator(`[data-machine=m3] [data-task='${task}'][data-state=gone]`).waitFor();
  await page.locator(`.machine:not([data-machine=m3]) [data-task='${task}'][data-state=moved]`).waitFor();
  await page.getByRole("region", { name: "Why tasks stay pending" }).getByText("moving.pinned").first().waitFor();

  await page.getByLabel("Machines to add").fill("1");
  await page.locator("[data-machine=m1-like-1]").waitFor();
  assert.equal(new URL(page.url()).search, "?lose=m3&add=1&like=m1");
  await page.getByRole("button", { name: "Reset" }).click();
  await page.locator(`[data-machine=m3][data-state=alive] [data-task='${task}'][data-state=running]`).waitFor();
});

test("the cluster page shows a machine die and its tasks move", async (t) => {
  // The next test keeps this token, which m1 must know before m3 dies.
  await tokenFor("viewer", "default", "m3");
  const headers = { authorization: `Bearer ${await tokenFor("cluster")}` };
  await until(async () => {
    /** @type {Api.Tokens} */
    const { tokens } = await (await fetch(`${lab.machines.m1.url}/v1/tokens`, { headers })).json();
    return tokens.some((row) => row.issuer === "m3");
  });

  const { page } = await open(t);
  const task = await page.locator("[data-machine=m3] [data-task^='moving.web']").first().getAttribute("data-task");
  await fault("power-off", "m3");
  await page.getByText("m1 cannot see m3.").waitFor();
  await page.locator("[data-machine=m3][data-state=down]").waitFor();
  await page.locator(`.machine:not([data-machine=m3]) [data-task='${task}'][data-state=running]`).waitFor();
  await page.getByText("See why in").waitFor();

  const history = await until(async () => {
    const response = await fetch(`${lab.machines.m1.url}/v1/usage/history`, { headers });
    return response.ok && response.json();
  });
  assert.deepEqual(history.unanswered, ["m3"]);
  for (const point of history.points) assert.ok(point.capacity.cpu_millis >= 4000, JSON.stringify(point));
});

test("a dead machine is removed, and its tokens are kept", async (t) => {
  const { page } = await open(t, { path: "/machines/m3" });
  await page.getByRole("button", { name: "Remove", exact: true }).click();
  const form = page.getByRole("dialog", { name: "Remove the machine m3?" });
  await form.getByText(/tokens that it signed, for ada/).waitFor();
  await form.getByText(/lock group/).waitFor();
  await form.getByLabel("Keep the tokens that it signed").check();
  await form.getByText(/invalidates the tokens/).waitFor({ state: "detached" });
  await form.getByRole("button", { name: "Remove" }).click();
  await page.getByText(/Removed the machine m3, and kept [1-9]/).waitFor();

  const machines = JSON.parse(await rialto(["-o", "json", "machine", "ls"]));
  assert.ok(machines.every((/** @type {Api.MachineRow} */ row) => row.name !== "m3" || row.state === "left"));
  const headers = { authorization: `Bearer ${await tokenFor("viewer", "default", "m3")}` };
  assert.equal((await fetch(`${lab.machines.m1.url}/v1/apps`, { headers })).status, 200);
});
