// The forms that change one setting of an app, and the buttons that cure findings.

import assert from "node:assert/strict";
import { mkdirSync, rmSync, writeFileSync } from "node:fs";

import { HOSTILE, TIMEOUT_MS, deploy, lab, open, rialto, test, until } from "./harness.js";

/** @typedef {import("playwright-core").Page} Page */

const NAMESPACE = "forms";
const PAGE = `/apps/desk?namespace=${NAMESPACE}`;
const TARGET = `${lab.directory}/backups`;
const APP = `name: desk
x-program: &program
  image: host
  command: [sh, -c, 'test -z "$$CRASH" && exec busybox httpd -f -p 8123']
  stop_grace_period: 0s
  environment: {MODE: old, DB_PASSWORD: hunter2}
services:
  web:
    <<: *program
    deploy: {update_config: {failure_action: rollback, monitor: 2s}}
    volumes: ["./desk.conf:/srv/desk.conf:ro"]
    ulimits: {core: -1}
  idle: {<<: *program, volumes: ["notes:/srv"], x-rialto: {secret_env: {API_KEY: key}}}
volumes: {notes: {}}
secrets: {key: {file: desk.key}}`;

const cli = (/** @type {string[]} */ ...args) => rialto(["--namespace", NAMESPACE, ...args]);

/** @param {string} token @param {string} route */
async function get(token, route) {
  const headers = { authorization: `Bearer ${token}` };
  return (await fetch(`${lab.machines.m1.url}/v1${route}?namespace=${NAMESPACE}`, { headers })).json();
}

/** Opens a form, and returns its dialog and the steps through it. @param {Page} page @param {string} opener */
async function form(page, opener) {
  await page.getByRole("button", { name: opener }).first().click();
  const dialog = page.getByRole("dialog");
  const apply = dialog.getByRole("button", { name: "Apply" });
  return {
    dialog,
    apply,
    fill: (/** @type {string} */ label, /** @type {string} */ text) =>
      dialog.getByLabel(label, { exact: true }).fill(text),
    review: () => dialog.getByRole("button", { name: "Review the plan" }).click(),
    done: () => dialog.getByRole("button", { name: "Done" }).click(),
    async fits() {
      await apply.waitFor();
      const fits = (/** @type {Element} */ node) =>
        node.scrollWidth <= node.clientWidth && node.getBoundingClientRect().right <= innerWidth;
      assert.ok(await dialog.evaluate(fits));
    },
  };
}

/** @param {import("./harness.js").TestContext} t */
async function openOnPhone(t) {
  const opened = await open(t, { role: "deployer", namespace: NAMESPACE, path: PAGE });
  await opened.page.setViewportSize({ width: 375, height: 700 });
  opened.page.setDefaultTimeout(2 * TIMEOUT_MS);
  return opened;
}

test("a form changes only its variable, once, and not over another user's change", async (t) => {
  const rights = ["--allow", "image=host", "--allow", `bind=${TARGET}/${NAMESPACE}/*`, "--domain", "example.com"];
  await until(() => rialto(["namespace", "create", NAMESPACE, ...rights]).then(() => true));
  writeFileSync(`${lab.directory}/desk.conf`, "shipped\n");
  writeFileSync(`${lab.directory}/desk.key`, "sesame");
  await deploy(APP, ["--namespace", NAMESPACE]);
  await cli("stop", "desk.idle");
  const { page, token } = await openOnPhone(t);
  const { dialog, apply, fill, review, done, fits } = await form(page, "Change a variable");

  await fill("Name", "MODE");
  await fill("Value", "first");
  await review();
  await dialog.getByText("The next deploy of a Compose file for desk undoes this change.").waitFor();
  const value = `${HOSTILE} $HOME $$ "yes": #\n- no`;
  await fill("Value", value);
  assert.equal(await apply.count(), 0);

  await review();
  await fits();
  await cli("scale", "desk.web=2");
  await apply.click();
  await dialog.getByText("desk has changed since the plan was made").waitFor();

  const { spec: expected } = await get(token, "/apps/desk");
  assert.equal(expected.services.web.environment.MODE, "old");
  for (const service of Object.values(expected.services)) service.environment.MODE = value;
  let deploys = 0;
  page.on("request", (request) => (deploys += Number(request.url().includes("/compose/deploy"))));
  await review();
  await apply.dblclick();
  await done();
  assert.deepEqual((await get(token, "/apps/desk")).spec, expected);
  assert.equal(deploys, 1);
  await cli("scale", "desk.web=1");
  await cli("start", "desk");
});

test("a form refuses a variable that one of its services takes from a secret", async (t) => {
  const { page } = await openOnPhone(t);
  const { dialog, fill, review } = await form(page, "Change a variable");
  await fill("Name", "API_KEY");
  await fill("Value", "plain");
  for (const service of ["web", "idle"]) await dialog.getByLabel(service).check();
  await review();
  await dialog.getByText("API_KEY comes from a secret in idle").waitFor();
});

test("a form reports a rollback as a failure", async (t) => {
  const { page } = await openOnPhone(t);
  const { dialog, apply, fill, review } = await form(page, "Change a variable");
  await fill("Name", "CRASH");
  await fill("Value", "yes");
  await dialog.getByLabel("web").check();
  await review();
  await apply.click();
  await dialog.getByText("The change has failed, and was rolled back").waitFor();
});

test("a form keeps its namespace when the user leaves the page", async (t) => {
  const { page, token } = await open(t, { path: PAGE });
  const { apply, fill, review, dialog } = await form(page, "Add a domain");
  await fill("Domain", "desk.example.com");
  await dialog.getByLabel("Service").selectOption("web");
  await fill("Port", "8123");
  await review();

  // The response arrives only after the user has moved to another namespace.
  await page.route("**/v1/compose/deploy*", async (route) => {
    await page.evaluate(() => {
      history.pushState(null, "", "/ui/apps");
      dispatchEvent(new PopStateEvent("popstate"));
    });
    await route.continue();
  });
  await apply.click();
  await page.locator("#toasts").getByText("The proxies route desk.example.com to desk.web.").waitFor();
  const [route] = (await get(token, "/apps/desk")).spec.services.web.metadata.options.routes;
  assert.deepEqual([route.host, route.port], ["desk.example.com", 8123]);
});

test("a finding's button cures it, and a viewer has no buttons", async (t) => {
  const { page: viewer } = await open(t, { role: "viewer", namespace: NAMESPACE, path: PAGE });
  await viewer.getByText("idle states no memory reservation").waitFor();
  assert.equal(await viewer.getByRole("region", { name: "Findings" }).getByRole("button").count(), 0);
  assert.equal(await viewer.getByRole("group", { name: "Settings" }).count(), 0);

  const { page } = await openOnPhone(t);
  const { apply, fill, review, done } = await form(page, "Reserve memory");
  await fill("Memory in MiB", "16");
  await review();
  await apply.click();
  await done();
  await page.getByText("idle states no memory reservation").waitFor({ state: "detached" });
});

test("the form for backups takes the first one, and replaces no secret", async (t) => {
  t.after(() => cli("rm", "--volumes", "--yes", "desk"));
  t.after(() => rmSync(`${TARGET}/${NAMESPACE}`, { recursive: true, force: true }));
  mkdirSync(TARGET, { recursive: true });
  const { page, token } = await openOnPhone(t);
  const { dialog, apply, fill, review, done, fits } = await form(page, "Set up backups");
  await fill("Target", TARGET);
  await review();
  await fits();
  assert.ok(await apply.isDisabled());
  const password = await dialog.getByLabel("Password", { exact: true }).inputValue();
  await dialog.getByText(`RESTIC_PASSWORD='${password}'`).waitFor();

  await rialto(["--namespace", NAMESPACE, "secret", "create", "desk/rialto-backup", "-"], {
    input: "RESTIC_PASSWORD=theirs",
  });
  const backupSecrets = async () =>
    (await get(token, "/secrets")).secrets.filter((/** @type {{name: string}} */ { name }) => name !== "desk/key");
  const theirs = await backupSecrets();
  await dialog.getByLabel("I have stored the password").check();
  await apply.click();
  await dialog.getByText("secret desk/rialto-backup exists, and keeps its value").waitFor();

  await review();
  await dialog.getByText("The secret desk/rialto-backup-2 is created.").waitFor();
  await dialog.getByRole("button", { name: "Cancel" }).click();

  // The next form finds that secret, and uses it.
  await form(page, "Set up backups");
  await fill("Target", TARGET);
  await review();
  await apply.click();
  await done();
  const secrets = await backupSecrets();
  assert.deepEqual([secrets.length, secrets[0].set_at], [1, theirs[0].set_at]);
  assert.ok((await get(token, "/volumes")).volumes[0].backup.succeeded_at);
});

test("the form for backups keeps its secret and its retention when a target is corrected", async (t) => {
  t.after(() => cli("rm", "--volumes", "--yes", "desk"));
  t.after(() => rmSync(`${TARGET}/${NAMESPACE}`, { recursive: true, force: true }));
  mkdirSync(`${TARGET}/${NAMESPACE}`, { recursive: true });
  writeFileSync(`${TARGET}/${NAMESPACE}/file`, "");
  await deploy(APP, ["--namespace", NAMESPACE]);
  const { page, token } = await openOnPhone(t);
  const { dialog, apply, fill, review } = await form(page, "Set up backups");
  await fill("Target", `${TARGET}/${NAMESPACE}/file`);
  await dialog.getByLabel("Credentials").selectOption("");
  await review();
  await dialog.getByLabel("I have stored the password").check();
  await apply.click();
  await dialog.getByText("The settings are stored, but the backup").waitFor();
  const { secrets } = await get(token, "/secrets");

  await fill("Target", `${TARGET}/${NAMESPACE}/directory`);
  await review();
  await apply.click();
  await dialog.getByText("Backed up desk/notes").waitFor();
  assert.match(await dialog.innerText(), /keep:\s+daily: 7\s+[^]*file: backup\S*\.env/);
  const names = (/** @type {Array<{name: string}>} */ rows) => rows.map((row) => row.name);
  assert.deepEqual(names((await get(token, "/secrets")).secrets), names(secrets));
});
