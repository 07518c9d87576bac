// An app that the CLI deployed: its definition, a terminal, its setup, Stop and Start, and snapshots and moves of its
// volume. The tests build on each other.

import assert from "node:assert/strict";
import { mkdirSync, writeFileSync } from "node:fs";
import { dirname } from "node:path";

import { HOSTILE, choose, deploy, goTo, lab, open, rialto, test, tokenFor, until } from "./harness.js";

/** @typedef {import("playwright-core").Page} Page */
/** @typedef {import("./harness.js").MachineName} MachineName */

const NAMESPACE = "depot";
const TASK = "depot.store.1";
const FILES = {
  "compose.yaml": `name: depot
include: [more.yaml]
services:
  store:
    image: host
    command: [sleep, "600"]
    environment: {LEVEL: "\${LEVEL}", API_TOKEN: hunter2, NOTE: "\${NOTE}"}
    volumes: [data:/srv, ./site:/mnt:ro]
    secrets: [password]
    stop_grace_period: 0s
volumes: {data: }
secrets:
  password: {file: password.txt}
`,
  "more.yaml": `services:\n  aide: {image: host, command: [sleep, "600"], stop_grace_period: 0s}\n`,
  ".env": `LEVEL=low\nNOTE=${HOSTILE}\n`,
  "password.txt": "sesame",
  "site/index.txt": "shipped ",
};

const cli = (/** @type {string[]} */ ...args) => rialto(["--namespace", NAMESPACE, ...args]);
const inTask = (/** @type {string} */ line) => cli("exec", TASK, "sh", "-c", line);
/** @type {(scope: Page | import("playwright-core").Locator, name: string) => Promise<void>} */
const press = (scope, name) => scope.getByRole("button", { name, exact: true }).first().click();

/** Reads from the API of m1. @param {string} route */
async function read(route) {
  return (await call(await tokenFor("cluster"), `${route}?namespace=${NAMESPACE}`)).json();
}

/** Waits until the task runs, and returns its machine and the two others. @param {MachineName} [expected] */
async function placement(expected) {
  /** @type {MachineName} */
  const own = await until(async () => {
    /** @type {Api.Tasks} */
    const { tasks } = await read("/v1/tasks");
    const machine = tasks.find((row) => row.task === TASK && row.state === "running" && !row.outdated)?.machine;
    return (!expected || machine === expected) && /** @type {any} */ (machine);
  });
  const others = Object.keys(lab.machines).filter((name) => name !== own);
  return /** @type {[MachineName, MachineName, MachineName]} */ ([own, ...others]);
}

test("Update opens what the CLI deployed, and changes only what is edited", async (t) => {
  await until(() => rialto(["namespace", "create", NAMESPACE, "--allow", "image=host"]).then(() => true));
  for (const [name, text] of Object.entries(FILES)) {
    mkdirSync(dirname(`${lab.directory}/depot/${name}`), { recursive: true });
    writeFileSync(`${lab.directory}/depot/${name}`, text);
  }
  await cli("deploy", "-f", `${lab.directory}/depot/compose.yaml`);
  await cli("scale", "depot.aide=2");
  const { page } = await open(t, { role: "deployer", namespace: NAMESPACE, path: "/apps/depot" });
  const editor = page.getByRole("textbox", { name: /^Content of/ });
  const update = () => page.getByRole("link", { name: "Update" }).click();
  await update();
  const text = await editor.inputValue();
  for (const part of ["LEVEL: low", "replicas: 2", "./site:/mnt:ro", "data:/srv"]) assert.ok(text.includes(part), text);
  assert.doesNotMatch(text, /sesame|not shown/);

  // A deploy of the files would now restart the service that mounts the secret.
  await rialto(["--namespace", NAMESPACE, "secret", "set", "depot/password"], { input: "rotated" });
  const before = await read("/v1/apps/depot");
  await press(page, "Review the plan");
  await page.getByText("depot already matches these files").waitFor();
  await press(page, "Deploy depot");
  await page.getByText("depot is up to date").waitFor();
  assert.deepEqual((await read("/v1/apps/depot")).spec, before.spec);

  await update();
  await editor.fill("services: {}");
  await press(page, "Discard edits");
  await until(async () => (await editor.inputValue()) === text);
  await editor.fill(text.replace("LEVEL: low", "LEVEL: high"));
  await cli("scale", "depot.aide=3");
  await press(page, "Review the plan");
  await page.getByText("Unchanged: aide").waitFor();
  await press(page, "Deploy depot");
  await page.getByText("4 of 4 tasks ready").waitFor();
  await until(async () => (await inTask("echo $LEVEL; cat /mnt/index.txt /run/secrets/*")) === "high\nshipped rotated");
});

test("a task's page shows its setup, and a machine's page its use", async (t) => {
  const { page, token } = await open(t, { role: "viewer", namespace: NAMESPACE, path: `/tasks/${TASK}` });
  const region = (/** @type {string} */ name) => page.getByRole("region", { name, exact: true });
  await region("Program").getByText("sleep 600").waitFor();
  assert.match(await region("Program").innerText(), /Image\s+host/);
  assert.match(
    await region("Mounts").innerText(),
    /\/mnt\s+.\/site ships with.*\/run\/secrets\/password\s+depot\/password secret.*\/srv\s+depot\/data volume/s,
  );
  assert.match(await region("Variables").innerText(), /API_TOKEN\s+\*+\s+LEVEL\s+high\s+NOTE\s+<img/);
  await press(page, "Show credentials");
  await region("Variables").getByText("hunter2").waitFor();
  assert.equal(await page.getByRole("link", { name: "Terminal" }).count(), 0);

  /** @type {Api.Tasks} */
  const { tasks } = await (await call(token, "/v1/tasks?all=true&app=depot&service=store")).json();
  const earlier = `/v1/tasks/${tasks.find((row) => row.outdated)?.claim}/setup`;
  assert.equal((await read(earlier)).environment.LEVEL, "low");
  assert.equal((await call(token, `${earlier}?unmasked=true`)).status, 403);

  const [own, other] = await placement();
  const remote = await open(t, { role: "viewer", namespace: NAMESPACE, at: other, path: `/machines/${own}` });
  const memory = remote.page.getByRole("figure", { name: "Memory" });
  await memory.getByText(/Used by your tasks\s*[\d.]+ [KM]iB/).waitFor();
  assert.match(await memory.innerText(), /Allocated\s*[\d.]+ MiB/);
  assert.doesNotMatch(await memory.innerText(), /in total/);
});

test("a terminal in a task on another machine takes input, resizes, and ends with its token", async (t) => {
  const [own, at] = await placement();
  const create = ["-o", "json", "token", "create", "--user", "tim", "--role", "deployer", "--namespace", NAMESPACE];
  const { token, id } = JSON.parse(await until(() => rialto(create, { at })));
  const { page } = await open(t, { token, at, path: `/tasks/${TASK}` });
  /** @type {import("playwright-core").Request[]} */
  const requests = [];
  page.on("request", (request) => requests.push(request));
  const screen = page.getByRole("region", { name: "Terminal" }).locator(".xterm-rows");
  const shows = (/** @type {RegExp} */ pattern) => until(async () => pattern.exec(await screen.innerText()));
  const connected = () => page.getByText("connected", { exact: true }).waitFor();
  const isRunning = async (/** @type {string} */ word) => (await inTask("cat /proc/[0-9]*/cmdline")).includes(word);

  await page.getByRole("region", { name: "Program" }).waitFor();
  assert.ok(!requests.some((request) => request.url().includes("xterm")));
  await page.getByRole("link", { name: "Terminal" }).click();
  await connected();
  await page.keyboard.type(
    `printf '\\033[38;2;1;200;3m\\303\\251%s\\033[0m\\n' "$LEVEL" "$NOTE"; echo size $(stty size)\n`,
  );
  const [, columns] = await shows(/size\s\d+\s(\d+)/);
  const colour = await screen.getByText("éhigh").evaluate((node) => getComputedStyle(node).color);
  assert.equal(colour, "rgb(1, 200, 3)");
  await page.setViewportSize({ width: 900, height: 600 });
  await page.keyboard.type(`while stty size | grep -q ' ${columns}$'; do sleep 0.1; done; echo resized $((6*7))\n`);
  await shows(/resized\s42/);

  // Any peer takes the input, but only from the token that opened the terminal.
  const { terminal } = requests.find((request) => request.url().includes("/terminals/input"))?.postDataJSON() ?? {};
  const type = (/** @type {string} */ bearer, /** @type {string} */ data) =>
    call(bearer, `/v1/terminals/input?namespace=${NAMESPACE}`, { terminal, data }, own);
  assert.equal((await type(await tokenFor("cluster"), btoa("exit 1\n"))).status, 404);
  assert.equal((await type(token, "not base64")).status, 400);
  assert.equal((await type(token, btoa("exit 3\n"))).status, 200);
  await page.getByText("exit code 3").waitFor();

  await page.getByLabel("Command").fill("missing-program");
  await press(page, "Connect");
  await page
    .getByRole("main")
    .getByText(/missing-program|exit code 127/)
    .first()
    .waitFor();
  await page.getByLabel("Command").fill("sleep 602");
  await press(page, "Connect");
  await until(() => isRunning("602"));
  await press(page, "Disconnect");
  await until(async () => !(await isRunning("602")));

  await page.getByLabel("Command").fill("");
  await press(page, "Connect");
  await connected();
  await page.keyboard.type("trap '' HUP; sleep 603\n");
  await until(() => isRunning("603"));
  await rialto(["token", "revoke", id], { at: own });
  await until(async () => !(await isRunning("603")));
  await page
    .getByRole("alert")
    .getByText(/revoked/)
    .waitFor();
  assert.ok(!requests.some((request) => request.url().includes(token)));
});

test("a deployer stops and starts a service and the app", async (t) => {
  const { page } = await open(t, { role: "deployer", namespace: NAMESPACE, path: "/apps/depot" });
  const [header, aide] = [page.locator(".page-header"), page.getByRole("row", { name: /^aide/ })];
  await choose(aide, "Stop");
  await press(page.getByRole("dialog"), "Stop");
  await page.getByText("1 of 1 task ready").waitFor();

  await goTo(page, "Tasks");
  await page.getByRole("row", { name: /depot.store.1/ }).waitFor();
  // A task that is still stopping is current, and its row gives "its service was stopped" as the reason.
  await until(async () => (await page.getByRole("row", { name: /stopped/ }).count()) === 0);
  await page.getByRole("button", { name: /^All/ }).click();
  await page.getByRole("row", { name: /depot.aide.1.*stopped/ }).waitFor();
  assert.match(await page.locator("tbody tr").first().innerText(), /^depot.store.1\s+running/);
  await page.getByRole("link", { name: "depot.store.1" }).click();
  await page.getByRole("link", { name: "depot", exact: true }).click();

  await choose(aide, "Start");
  await page.getByText("4 of 4 tasks ready").waitFor();
  await press(header, "Stop");
  await press(page.getByRole("dialog"), "Stop");
  await header.getByText("stopped", { exact: true }).waitFor();
  await press(header, "Start");
  await page.getByText("4 of 4 tasks ready").waitFor();
});

test("a server with restart: on-failure offers Restart, and a job Run now", async (t) => {
  const kinds = `name: kinds
services:
  server: {image: host, command: [sleep, "600"], restart: on-failure, healthcheck: {test: [CMD, "true"], interval: 1s}, stop_grace_period: 0s}
  batch: {image: host, command: ["true"], restart: on-failure}`;
  await deploy(kinds, ["--namespace", NAMESPACE]);
  t.after(() => cli("rm", "--yes", "kinds"));

  const { page } = await open(t, { role: "deployer", namespace: NAMESPACE, path: "/apps/kinds" });
  /** @type {(service: RegExp, name: string) => import("playwright-core").Locator} */
  const offer = (service, name) =>
    page.getByRole("row", { name: service }).getByRole("menuitem", { name, exact: true, includeHidden: true });
  await offer(/^server/, "Restart").waitFor({ state: "attached" });
  await offer(/^batch/, "Run now").waitFor({ state: "attached" });
  assert.equal(await offer(/^server/, "Run now").count(), 0);
  assert.equal(await offer(/^batch/, "Restart").count(), 0);
});

test("a deployer takes a snapshot, restores it into a new volume and deletes it", async (t) => {
  t.after(() => cli("volume", "rm", "--yes", "copy"));
  await until(() => inTask("true").then(() => true));
  const { page } = await open(t, { path: `/volumes?namespace=${NAMESPACE}` });
  const row = page.getByRole("row", { name: /depot\/data/ });
  await choose(row, "Snapshots");
  const dialog = page.getByRole("dialog", { name: "Snapshots of depot/data" });
  await press(dialog, "Take a snapshot");
  await choose(dialog, "Restore");
  const restore = page.getByRole("dialog", { name: /^Restore the snapshot/ });
  await restore.getByLabel("Into the volume").fill("copy");
  await press(restore, "Restore");
  await restore.waitFor({ state: "detached" });
  await until(async () => /^copy /m.test(await cli("volume", "ls")));
  await page.getByText("1 snapshot").waitFor();
  await choose(dialog, /^Delete snap-/);
  await press(page.getByRole("dialog", { name: /^Delete the snapshot/ }), "Delete");
  await dialog.getByText("No snapshots").waitFor();
  await page.getByText("1 snapshot").waitFor({ state: "detached" });
});

test("an administrator moves a volume from its page and from the drain dialog", async (t) => {
  t.after(() => cli("rm", "--yes", "depot"));
  const [first, second] = await placement();
  await until(() => inTask("echo kept >/srv/file").then(() => true));
  const { page } = await open(t, { path: `/volumes?namespace=${NAMESPACE}` });
  const moveTo = async (/** @type {MachineName} */ machine) => {
    const dialog = page.getByRole("dialog", { name: "Move the volume depot/data" });
    await dialog.getByRole("combobox").selectOption({ label: machine });
    await press(dialog, "Move");
  };
  await choose(page.getByRole("row", { name: /depot\/data/ }), "Move");
  await moveTo(second);
  await page.getByRole("region", { name: "Moves" }).getByText("done").waitFor();
  await placement(second);

  await page.goto(`${lab.machines.m1.url}/ui/machines/${second}`);
  await page
    .getByRole("figure", { name: "Memory" })
    .getByText(/Used in total\s*[\d.]+ [MG]iB/)
    .waitFor();
  await press(page, "Drain");
  const drain = page.getByRole("dialog", { name: `Drain ${second}` });
  await drain.getByRole("status").getByText("depot/data").waitFor();
  await press(drain.getByRole("listitem").filter({ hasText: "depot/data" }), "Move");
  await moveTo(first);
  await placement(first);
  await until(async () => !(await drain.innerText()).includes("depot/data"));
  await until(async () => (await inTask("cat /srv/file")) === "kept\n");
  await press(drain, "Cancel");

  // The task ignores the signal to stop, so the next move waits for it until it is cancelled.
  const slow = `name: slow
services:
  nap: {image: host, command: [sh, -c, "trap '' TERM; until [ -e /srv/end ]; do sleep 0.1; done"], volumes: [data:/srv], stop_grace_period: 10m}
volumes: {data: }`;
  await deploy(slow, ["--namespace", NAMESPACE]);
  await page.goto(`${lab.machines.m1.url}/ui/volumes?namespace=${NAMESPACE}`);
  await choose(page.getByRole("row", { name: /slow\/data/ }), "Move");
  await press(page.getByRole("dialog"), "Move");
  const move = page.getByRole("region", { name: "Moves" }).getByRole("row", { name: /slow\/data/ });
  await press(move, "Cancel move");
  await move.getByText("failed").waitFor();
  const { path } = await read("/v1/volumes/slow%2Fdata");
  writeFileSync(`${path}/end`, "");
  await cli("rm", "--yes", "slow");
});

/** Calls the API: a POST if there is a body. @param {string} token @param {string} route @param {unknown} [body] @param {MachineName} [at] */
function call(token, route, body, at = "m1") {
  const options = { method: body ? "POST" : "GET", body: JSON.stringify(body) };
  return fetch(lab.machines[at].url + route, { ...options, headers: { authorization: `Bearer ${token}` } });
}
