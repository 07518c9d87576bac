// A source is added, builds, drifts, is synced, is paused and is removed.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { copyFileSync, mkdirSync, writeFileSync } from "node:fs";
import { networkInterfaces } from "node:os";

import { HOSTILE, choose, lab, open, rialto, test, until } from "./harness.js";

const COMPOSE = `services: {web: {build: ., command: [/busybox, sleep, "600"], stop_grace_period: 0s}}`;

test("a deployer adds a source and undoes its drift", async (t) => {
  const directory = `${lab.directory}/repository`;
  const git = (/** @type {string[]} */ ...args) => execFileSync("git", args, { cwd: directory, stdio: "ignore" });
  mkdirSync(directory);
  writeFileSync(`${directory}/compose.yaml`, COMPOSE);
  writeFileSync(`${directory}/Dockerfile`, "FROM scratch\nCOPY busybox /\n");
  copyFileSync("/bin/busybox", `${directory}/busybox`);
  git("init", "--initial-branch=main");
  git("add", "--all");
  git("-c", "user.name=Ada", "-c", "user.email=ada@example.com", "commit", "--message", HOSTILE);
  // `git daemon` would leave this program running when it is killed.
  const program = `${execFileSync("git", ["--exec-path"]).toString().trim()}/git-daemon`;
  const options = ["--export-all", `--base-path=${lab.directory}`, directory, `${directory}/.git`];
  // A child of the daemon outlives it if its client has vanished, and would hold a pipe open.
  const daemon = spawn(program, options, { stdio: "ignore" });
  t.after(() => daemon.kill());
  const addresses = Object.values(networkInterfaces()).flat();
  const url = `git://${addresses.find((one) => one?.family === "IPv4" && !one.internal)?.address}/repository`;
  await until(() => git("ls-remote", url) ?? true);

  const { page } = await open(t, { role: "deployer", path: "/sources" });
  const form = page.getByRole("dialog");
  await page.getByRole("button", { name: "New source" }).click();
  await form.getByLabel("App", { exact: true }).fill("followed");
  await form.getByLabel("Repository").fill(url);
  await form.getByRole("button", { name: "Save and deploy" }).click();
  const row = page.getByRole("row").filter({ hasText: "followed" });
  await row.getByText("synced").waitFor();
  assert.ok((await row.innerText()).includes(HOSTILE));

  await row.getByRole("link", { name: /^build-/ }).click();
  await page.getByText("COPY busybox /").waitFor();
  await page.goBack();

  await rialto(["scale", "followed.web=2"]);
  await row.getByText("root: scale web to 2").waitFor();
  await choose(row, "Sync");
  await form.getByRole("button", { name: "Sync" }).click();
  await row.getByText("synced").waitFor();

  await choose(row, "Pause");
  await row.getByText("paused").waitFor();

  await choose(row, "Remove followed");
  await form.getByRole("button", { name: "Remove" }).click();
  await page.getByText("No sources").waitFor();
  await rialto(["rm", "--yes", "followed"]);
});
