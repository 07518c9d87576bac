// The life of an app in the browser: deploy, logs, commands, rollout, rollback and removal. The tests build on each
// other.

import assert from "node:assert/strict";
import { mkdirSync, writeFileSync } from "node:fs";
import { dirname } from "node:path";

import { HOSTILE, choose, goTo, lab, open, rialto, test, tokenFor, until } from "./harness.js";

/** @typedef {import("playwright-core").Page} Page */

const NAMESPACE = "shops";
const COMPOSE = `name: shop
services:
  web:
    image: host
    command: [/mnt/start.sh]
    env_file: web.env
    volumes: [./bin:/mnt:ro]
    stop_grace_period: 0s
    depends_on: [db]
    deploy: {replicas: 2, update_config: {monitor: 100ms}}
    x-rialto: {canary: 1}
  db:
    image: host
    command: [sleep, "600"]
    volumes: [./data:/mnt]
    secrets: [password]
    stop_grace_period: 0s
    labels: {note: "\${NOTE}"}
    deploy: {placement: {constraints: [node.hostname == m2]}}
  report:
    image: host
    command: ["true"]
    x-rialto: {schedule: "0 3 1 1 *"}
secrets:
  password: {file: password.txt}
`;
const FILES = {
  "compose.yaml": COMPOSE,
  ".env": `NOTE=${HOSTILE}\n`,
  "web.env": "VERSION=1\n",
  "password.txt": "sesame",
  "bin/start.sh": `#!/bin/sh\necho "version $VERSION"\ncat /mnt/note.txt >&2\nexec sleep 600\n`,
  "bin/note.txt": `\x1b[31m${HOSTILE}\x1b[0m\n`,
  "data/deep/seed.txt": "seeded ",
};

const cli = (/** @type {string[]} */ ...args) => rialto(["--namespace", NAMESPACE, ...args]);
/** @type {(page: Page, name: string) => Promise<void>} */
const press = (page, name) => page.getByRole("button", { name, exact: true }).last().click();
/** @type {(page: Page, name: string) => Promise<void>} */
const follow = (page, name) => page.getByRole("main").getByRole("link", { name, exact: true }).first().click();
/** @type {(page: Page, name: string) => Promise<void>} */
const confirm = (page, name) => page.getByRole("dialog").getByRole("button", { name, exact: true }).click();

/** Waits until `count` tasks of web run and all print this version. @param {number} version */
function runs(version, count = 2) {
  return until(async () => {
    const printed = (await cli("logs", "shop.web")).match(/version \d/g) ?? [];
    return printed.length === count && printed.every((line) => line === `version ${version}`);
  });
}

test("a deployer fixes an error, deploys a directory, promotes an update and rolls it back", async (t) => {
  await until(() => rialto(["namespace", "create", NAMESPACE, "--allow", "image=host"]).then(() => true));
  for (const [name, text] of Object.entries(FILES)) {
    mkdirSync(dirname(`${lab.directory}/project/${name}`), { recursive: true });
    writeFileSync(`${lab.directory}/project/${name}`, text);
  }
  const { page } = await open(t, { role: "deployer", namespace: NAMESPACE, path: "/deploy" });
  const editor = page.getByRole("textbox", { name: /^Content of/ });
  await editor.fill("name: shop\nservices:\n  web:\n    image: host\n    imgae: x\n");
  await page.getByRole("button", { name: /compose.yaml:5.*unknown key.*did you mean 'image'/ }).click();
  assert.equal(await page.locator(".editor-line.marked").innerText(), "    imgae: xunknown key");
  await page.keyboard.type("#");
  await page.getByText("The files of shop are valid").waitFor();

  await page.locator("input[webkitdirectory]").setInputFiles(`${lab.directory}/project`);
  await until(async () => (await editor.inputValue()) === COMPOSE);
  await page.getByLabel("File", { exact: true }).selectOption("web.env");
  assert.equal(await editor.inputValue(), FILES["web.env"]);
  await press(page, "Review the plan");
  await page.getByText("./bin ships with the app").waitFor();
  await page.getByText("2 tasks start").waitFor();
  assert.equal(await cli("ps"), "");
  await press(page, "Deploy shop");
  await page.getByText("3 of 3 tasks ready").waitFor();
  await page
    .getByRole("region", { name: "Dependencies" })
    .getByRole("link", { name: /web: running; needs db/ })
    .waitFor();
  await page
    .getByRole("region", { name: "Schedules" })
    .getByText(/^in \d+/)
    .waitFor();
  await runs(1);
  // A rollback waits for no canary, but only if the version that it restores has succeeded.
  await until(async () => /deploy\s+succeeded/.test(await cli("history", "shop")));

  await follow(page, "Update");
  await editor.fill((await editor.inputValue()).replace('VERSION: "1"', 'VERSION: "2"'));
  await page.keyboard.press("Control+Enter");
  await page.locator("ins", { hasText: 'environment.VERSION: "2"' }).waitFor();
  await page.getByText("Unchanged: db, report").waitFor();
  await press(page, "Deploy shop");
  const rollout = page.getByRole("region", { name: "Rollout of web" });
  await rollout.getByText("awaiting promotion").waitFor();
  await rollout.getByText("1 of 2 tasks updated").waitFor();
  await press(page, "Promote");
  await rollout.waitFor({ state: "detached" });
  await runs(2);

  await follow(page, "History");
  await page.getByRole("button", { name: /^deploy: web.environment.VERSION/ }).click();
  await page.locator("del", { hasText: 'environment.VERSION: "1"' }).waitFor();
  await page.locator(".revisions button").last().click();
  await page.locator("ins", { hasText: "<img src=x" }).waitFor();
  await press(page, "Roll back to this revision");
  await page.getByRole("dialog").getByText("2 tasks restart").waitFor();
  await confirm(page, "Roll back");
  await runs(1);
});

test("logs are live and searchable, and commands run in a task on another machine", async (t) => {
  const { page } = await open(t, { role: "deployer", namespace: NAMESPACE, path: "/apps/shop/logs" });
  const lines = page.locator(".log-line > span");
  await page.getByLabel("Search the log").fill("ONERROR");
  await until(async () => (await lines.count()) === 2);
  assert.deepEqual(await lines.allTextContents(), [HOSTILE, HOSTILE]);
  assert.deepEqual(await page.locator("mark").allTextContents(), ["onerror", "onerror"]);

  await page.goto(`${lab.machines.m1.url}/ui/apps/shop/logs?log=history&search=ONERROR`);
  await page.locator(".log-footer").getByText("ended").waitFor();
  assert.deepEqual(new Set(await lines.allTextContents()), new Set([HOSTILE]));
  const searched = page.waitForResponse((response) => response.url().includes("&grep=no"));
  await page.getByLabel("Search the log").fill("no (such line");
  assert.equal((await searched).status(), 200);
  await page.getByText("No line matches").waitFor();

  await page.goto(`${lab.machines.m1.url}/ui/tasks/shop.db.1`);
  await page
    .getByRole("figure", { name: "Memory" })
    .getByText(/Used\s*[\d.]+ [KM]iB/)
    .waitFor();
  await press(page, "Run a command");
  await page.keyboard.type("cat /mnt/deep/seed.txt /run/secrets/password; echo later >/proc/1/fd/1; exit 3\n");
  await page.getByText("exit code 3").waitFor();
  assert.equal(await page.getByRole("dialog").getByLabel("Output").textContent(), "seeded sesame");
  await page.keyboard.type("sleep 601\n");
  const isSleeping = async () =>
    (await cli("exec", "shop.db.1", "sh", "-c", "cat /proc/[0-9]*/cmdline")).includes("601");
  await until(isSleeping);
  await page.keyboard.press("Escape");
  await until(async () => !(await isSleeping()));
  await lines.getByText("later").waitFor();
});

test("a viewer opens every view at phone width, without a control or an error", async (t) => {
  const { page, token } = await open(t, { role: "viewer", namespace: NAMESPACE, path: "/apps" });
  const framework = await call("PUT", "/v1/frameworks/etl", { failover_seconds: 600 });
  const template = { image: "host", command: ["true"], reservations: { cpu_millis: 64_000 } };
  const tasks = [{ id: "huge", template, labels: { note: HOSTILE } }];
  await call("POST", "/v1/frameworks/etl/tasks", { epoch: framework.epoch, tasks });
  // Nothing renews the session, and the next test breaks its lock.
  const { session } = await until(() => call("POST", "/v1/locks/sessions", { ttl_seconds: 3600 }));
  await call("POST", `/v1/locks/queues/${encodeURIComponent(HOSTILE)}`, { session, value: HOSTILE });

  /** @type {string[]} */
  const errors = [];
  page.on("console", (message) => message.type() === "error" && errors.push(message.location().url));
  await page.setViewportSize({ width: 375, height: 700 });
  const controls =
    /^(Restart|Remove|Scale|Run|Roll back|Promote|Replace|Break|Stop|Start|Move|Connect|Close|Edit|New|Pull|Review)\b/;
  for (const [path, text] of Object.entries({
    "/apps": "3/3",
    "/apps/shop": "0 3 1 1 *",
    "/apps/shop/tasks": "shop.web.2",
    "/apps/shop/logs": HOSTILE,
    "/apps/shop/resources": "Network",
    "/apps/shop/events": "ada deployed shop",
    "/apps/shop/history": "Whole specification",
    "/tasks?state=pending": "huge",
    "/tasks/shop.web.1": "version 1",
    "/tasks/shop.web.9": "This task does not exist",
    "/tasks/shop.web.1/terminal": "Your role cannot enter a task",
    "/frameworks": "1 pending",
    "/frameworks/etl": "needs 64 cores",
    "/volumes": "shop/dir-data",
    "/images": `in ${NAMESPACE}`,
    "/secrets": "shop/password",
    "/locks": HOSTILE,
    "/namespaces": "Borrowed",
    "/deploy": "Your role cannot deploy",
  })) {
    await page.evaluate((url) => {
      history.pushState(null, "", url);
      dispatchEvent(new PopStateEvent("popstate"));
    }, `/ui${path}`);
    await page.getByRole("main").getByText(text).filter({ visible: true }).first().waitFor();
    assert.deepEqual(await page.getByRole("button", { name: controls }).allTextContents(), [], path);
    const inMenus = page.getByRole("menuitem", { name: controls, includeHidden: true });
    assert.deepEqual(await inMenus.allTextContents(), [], path);
    assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `${path} is too wide`);
    assert.equal(await page.locator("#hostile").count(), 0, path);
  }
  assert.deepEqual(errors, []);
  for (const route of [
    "compose/plan",
    "compose/deploy",
    "apps/shop/scale",
    "tasks/shop.db.1/command",
    "tasks/shop.db.1/terminal",
  ]) {
    await assert.rejects(call("POST", `/v1/${route}`, {}, token), /^Error: 403/, route);
  }
});

test("an administrator scales, sets a quota, issues a token and removes things", async (t) => {
  const { page } = await open(t, { path: `/apps/shop?namespace=${NAMESPACE}` });
  const section = (/** @type {string} */ name) => goTo(page, name);
  await choose(page.getByRole("row", { name: /^web/ }), "Scale");
  await page.getByLabel("Replicas").fill("3");
  await page.keyboard.press("Enter");
  await page.getByText("4 of 4 tasks ready").waitFor();

  await section("Namespaces");
  const quota = page.getByRole("region", { name: NAMESPACE });
  await quota.getByRole("button", { name: "Edit quota" }).click();
  await page.getByLabel("CPU guarantee").fill("0.1");
  await confirm(page, "Save");
  await quota.getByText(/Guaranteed\s*0.1 cores.*Borrowed\s*0.3 cores/).waitFor();

  await section("Tokens");
  await press(page, "New token");
  await page.keyboard.type("linus\n");
  const issued = await page.locator(".copyable code").innerText();
  assert.equal((await call("GET", "/v1/whoami", undefined, issued)).user, "linus");
  await page.keyboard.press("Escape");
  await page.getByRole("row", { name: /linus/ }).getByRole("button", { name: "Revoke" }).click();
  await confirm(page, "Revoke");
  await page.getByRole("row", { name: /linus/ }).waitFor({ state: "detached" });

  await section("Locks");
  await press(page, "Break");
  await confirm(page, "Break");
  await page.getByText("No lock is held").waitFor();
  await section("Frameworks");
  await follow(page, "etl");
  await press(page, "Close");
  await confirm(page, "Close the framework");
  await page.getByText("No framework is open").waitFor();

  await section("Apps");
  await follow(page, "shop");
  await press(page, "Remove");
  await confirm(page, "Remove");
  await page.getByText("This namespace has no apps").waitFor();
  await section("Secrets");
  await choose(page.getByRole("row", { name: /shop\/password/ }), "Remove shop/password");
  await page
    .getByRole("dialog")
    .getByRole("button", { name: /^Remove/ })
    .click();
  await page.getByText("No secrets").waitFor();
});

/**
 * Calls the API of m1, and returns the first line of its response.
 * @param {string} method @param {string} route @param {unknown} [body] @param {string} [token]
 */
async function call(method, route, body, token) {
  const headers = { authorization: `Bearer ${token ?? (await tokenFor("cluster"))}` };
  const url = `${lab.machines.m1.url}${route}?namespace=${NAMESPACE}`;
  const response = await fetch(url, { method, headers, body: JSON.stringify(body) });
  const text = await response.text();
  if (!response.ok) throw new Error(`${response.status} ${text}`);
  return JSON.parse(text.split("\n")[0] ?? "");
}
