// The overview's apps, the menu of a row, the runs, and the layout of every page. The tests share one app in a namespace
// of their own.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";

import { routes } from "../ui/routes.js";
import { choose, deploy, goTo, lab, open, rialto, test, until } from "./harness.js";
import { layoutFaults } from "./layout.js";

/** @typedef {import("playwright-core").Page} Page */

const NAMESPACE = "pages";
const DIGEST = `sha256:${"0123456789abcdef".repeat(4)}`;
const COMPOSE = `name: helpdesk
services:
  web:
    image: host
    command: [sh, -c, "echo ${DIGEST}; exec busybox httpd -f -p 8000 -h /srv"]
    environment: {CHECKSUM: "${DIGEST}"}
    volumes: [attachments:/srv]
    secrets: [password]
    stop_grace_period: 0s
    x-rialto: {routes: [{host: helpdesk.pages.test, port: 8000}]}
  report:
    image: host
    command: ["true"]
    x-rialto: {schedule: "0 3 1 1 *"}
volumes: {attachments: }
secrets:
  password: {file: helpdesk.txt}
`;

const cli = (/** @type {string[]} */ ...args) => rialto(["--namespace", NAMESPACE, ...args]);
const path = (/** @type {string} */ view) => `${view}${view.includes("?") ? "&" : "?"}namespace=${NAMESPACE}`;
/** @type {(page: Page, name: RegExp) => import("playwright-core").Locator} */
const rowOf = (page, name) => page.getByRole("row", { name });

/**
 * Edits the peer's answers to a route.
 * @param {Page} page @param {string} route @param {(json: any) => void} edit
 */
function editAnswers(page, route, edit) {
  return page.route(
    (url) => url.pathname === route,
    async (request) => {
      // The page may close while the peer answers.
      const json = await request
        .fetch()
        .then((response) => response.json())
        .catch(() => null);
      if (!json) return;
      edit(json);
      await request.fulfill({ json }).catch(() => {});
    },
  );
}

test("the overview starts with the apps, and does not wait for their details", async (t) => {
  const allowed = ["--allow", "image=host", "--domain", "pages.test"];
  await until(() => rialto(["namespace", "create", NAMESPACE, ...allowed]).then(() => true));
  writeFileSync(`${lab.directory}/helpdesk.txt`, "sesame");
  await deploy(COMPOSE, ["--namespace", NAMESPACE]);
  await cli("run", "--detach", "--name", "chore", "host", "sleep", "600");
  const [revision = ""] = /^[0-9a-f]+/m.exec(await cli("history", "helpdesk")) ?? [];

  const { page } = await open(t, { role: "viewer", namespace: NAMESPACE });
  const row = page.getByRole("region", { name: "Apps" }).getByRole("row", { name: /^helpdesk/ });
  await row.getByText("running", { exact: true }).waitFor();
  await row.getByRole("link", { name: "https://helpdesk.pages.test" }).waitFor();
  await row.getByRole("link", { name: revision, exact: true }).waitFor();
  await row.getByText("not scheduled").waitFor();
  assert.equal(await page.locator("main .card").first().getAttribute("aria-label"), "Apps");
  assert.equal(await rowOf(page, /^chore/).count(), 0);
  assert.equal(await page.getByRole("navigation", { name: "Main" }).getByRole("link").count(), 8);

  await goTo(page, "Apps");
  await rowOf(page, /^helpdesk/).waitFor();
  assert.equal(await rowOf(page, /^chore/).count(), 0);
  await page.getByLabel("Single runs, builds and drills (1)").check();
  await rowOf(page, /^chore/).waitFor();

  // One request never ends, and the others fail.
  await page.route("**/v1/routes?*", () => {});
  await page.route(/\/v1\/(volumes|overview|apps\/\w+\/history)\?/, (route) =>
    route.fulfill({ status: 500, json: {} }),
  );
  await goTo(page, "Overview");
  await row.getByText("running", { exact: true }).waitFor();
  await row.locator("[data-label='Last release']").getByText("unknown").waitFor();
  await row.locator("[data-label='Last backup']").getByText("unknown").waitFor();
});

test("the overview of many apps asks only about those that it shows", async (t) => {
  const { page } = await open(t, { role: "viewer", namespace: NAMESPACE, path: "/locks" });
  await editAnswers(page, "/v1/apps", (/** @type {Api.Apps} */ json) => {
    json.apps = json.apps.flatMap((one) => Array.from({ length: 500 }, (_, index) => ({ ...one, app: `a${index}` })));
  });
  /** @type {Set<string>} */
  const asked = new Set();
  page.on("request", (request) => {
    const { pathname, searchParams } = new URL(request.url());
    if (pathname === "/v1/tasks") asked.add(searchParams.get("app") ?? "all");
    if (/^\/v1\/apps\/.*\/history$/.test(pathname)) asked.add(pathname.split("/")[3] ?? "");
  });

  await goTo(page, "Overview");
  await page.getByRole("link", { name: "Show all 500 apps" }).waitFor();
  await rowOf(page, /^a7/).getByText("unknown").waitFor();
  assert.deepEqual([...asked].sort(), ["a0", "a1", "a2", "a3", "a4", "a5", "a6", "a7"]);
});

test("a row's menu takes the keyboard, outlasts a refresh and stays in the window", async (t) => {
  const { page } = await open(t, { role: "deployer", namespace: NAMESPACE, path: "/volumes" });
  await page.setViewportSize({ width: 375, height: 420 });
  const button = rowOf(page, /^helpdesk\/attachments/).getByRole("button", { name: "Actions" });
  const focused = page.locator(":focus");
  await button.press("Enter");
  assert.equal(await focused.innerText(), "Move");
  await page.keyboard.press("ArrowUp");
  assert.match(await focused.innerText(), /^Remove/);
  const box = await page.getByRole("menu").boundingBox();
  assert.ok(
    box && box.x >= 0 && box.y >= 0 && box.x + box.width <= 375 && box.y + box.height <= 420,
    JSON.stringify(box),
  );

  // A new row arrives, which belongs above the one whose menu is open.
  await editAnswers(page, "/v1/volumes", (/** @type {Api.Volumes} */ json) => {
    json.volumes = json.volumes.flatMap((one) => [{ ...one, name: "archive", id: "0" }, one]);
  });
  await rowOf(page, /^archive/).waitFor();
  assert.match(await focused.innerText(), /^Remove/);

  await page.keyboard.press("ArrowUp");
  await page.keyboard.press("Enter");
  await page.getByRole("dialog", { name: "helpdesk/attachments" }).waitFor();
  await page.keyboard.press("Escape");
  await page.getByRole("dialog").waitFor({ state: "detached" });
  await button.click();
  await page.keyboard.press("Escape");
  assert.equal(await page.getByRole("menu").count(), 0);
  assert.equal(await focused.getAttribute("aria-label"), "Actions");
});

test("a deployer cancels a run and retries it", async (t) => {
  const { page } = await open(t, { role: "deployer", namespace: NAMESPACE, path: "/runs" });
  const row = rowOf(page, /^chore/);
  const confirm = (/** @type {string} */ name) => page.getByRole("dialog").getByRole("button", { name }).click();
  await row.getByText("running", { exact: true }).waitFor();
  await choose(row, "Cancel");
  await confirm("Cancel the run");
  await row.getByText("cancelled", { exact: true }).waitFor();

  await choose(row, "Retry");
  await confirm("Retry");
  await row.getByText("running", { exact: true }).waitFor();
  assert.match(await cli("ps", "chore"), /running/);
});

test("a user's app stays in the lists although its name is like that of a build", async (t) => {
  const name = "build-202701090230";
  await deploy(`name: ${name}\nservices: {nap: {image: host, command: sleep 600, stop_grace_period: 0s}}`, [
    "--namespace",
    NAMESPACE,
  ]);
  t.after(() => cli("rm", "--yes", name));

  const { page } = await open(t, { role: "viewer", namespace: NAMESPACE });
  await page.getByRole("region", { name: "Apps" }).getByRole("link", { name, exact: true }).waitFor();
  await goTo(page, "Tasks");
  await page.getByRole("heading", { name: "Tasks", level: 1 }).waitFor();
  await page.getByRole("link", { name: `${name}.nap.1` }).waitFor();
});

/** For each route, the views to open and a text that each shows once it has its data. Tabs are found by themselves. */
const VIEWS = {
  "/": { "/": "helpdesk.pages.test" },
  "/apps": { "/apps?system=1": "helpdesk.pages.test" },
  "/apps/:app/:tab?": { "/apps/helpdesk": "0 3 1 1 *" },
  "/tasks": { "/tasks?state=all&system=1": "helpdesk.web.1" },
  "/tasks/:task": { "/tasks/helpdesk.web.1": "CHECKSUM" },
  "/tasks/:task/terminal": { "/tasks/helpdesk.web.1/terminal": "Connect" },
  "/routes": { "/routes": "helpdesk.pages.test" },
  "/secrets": { "/secrets": "helpdesk/password" },
  "/sources": { "/sources": "No sources" },
  "/deploy": { "/deploy": "Paste or upload it", "/deploy?app=helpdesk": "Review the plan" },
  "/runs": { "/runs": "chore" },
  "/schedules": { "/schedules": "helpdesk.report" },
  "/frameworks": { "/frameworks": "etl" },
  "/frameworks/:framework/:tab?": { "/frameworks/etl": "Failover time" },
  "/volumes": { "/volumes": DIGEST },
  "/images": { "/images": "registry.example.com" },
  "/backups": { "/backups": DIGEST },
  "/machines": { "/machines": "m3" },
  "/machines/:machine": { "/machines/m1": "Allocation" },
  "/what-if": { "/what-if": "m3" },
  "/locks": { "/locks": "Locks" },
  "/notifications": { "/notifications": "heartbeat, every 1 min" },
  "/sizing": { "/sizing": "helpdesk.web" },
  "/log-receivers": { "/log-receivers": "Log receivers" },
  // The filter leaves out the entries of other tests.
  "/audit": { "/audit?q=helpdesk": "helpdesk" },
  "/namespaces": { "/namespaces": "Borrowed" },
  "/tokens": { "/tokens": "ada" },
  "/sign-on": { "/sign-on": "Providers" },
};

/** Adds the long names and errors that would take the lab long to produce. @param {Page} page */
async function addLongTexts(page) {
  const at = new Date().toISOString();
  const error = `cannot read the snapshot ${DIGEST}`;
  await editAnswers(page, "/v1/volumes", (/** @type {{volumes: object[]}} */ json) => {
    const backup = { succeeded_at: at, next_at: at, failed: true, overdue: true, error, repository: `/srv/${DIGEST}` };
    json.volumes = json.volumes.map((one) => ({ ...one, backup }));
  });
  await editAnswers(page, "/v1/images", (/** @type {Api.Images} */ json) => {
    json.images = [{ name: `registry.example.com/helpdesk@${DIGEST}`, digest: DIGEST, bytes: 1e9, machines: ["m1"] }];
  });
  await editAnswers(page, "/v1/notifications", (/** @type {{targets: object[]}} */ json) => {
    const target = { name: "pulse", kind: "webhook", destination: "https://monitoring.example.com", incidents: [] };
    json.targets = [{ ...target, heartbeat_ms: 60_000, attempted_at: at, error }];
  });
  await editAnswers(page, "/v1/audit", (/** @type {Api.AuditLog} */ json) => {
    const [entry] = json.entries.filter(({ target }) => target?.includes("helpdesk"));
    if (entry)
      json.entries.push({ ...entry, id: "long", target: `helpdesk@${DIGEST}`, detail: error, result: "refused" });
  });
}

test("every page and tab fits a phone and a laptop", async (t) => {
  t.after(() => Promise.all([cli("rm", "--yes", "chore"), cli("rm", "--volumes", "--yes", "helpdesk")]));
  assert.deepEqual(
    Object.keys(VIEWS),
    routes.map((route) => route.path),
  );
  const { page, token } = await open(t, { path: path("/locks") });
  const framework = `${lab.machines.m1.url}${path("/v1/frameworks/etl")}`;
  const headers = { authorization: `Bearer ${token}` };
  const opened = await fetch(framework, { method: "PUT", headers, body: JSON.stringify({ failover_seconds: 600 }) });
  assert.ok(opened.ok, await opened.text());
  await addLongTexts(page);

  /** @type {string[]} */
  const faults = [];
  /** @param {string} url @param {string} [text] */
  const inspect = async (url, text) => {
    await page.evaluate((url) => {
      history.pushState(null, "", url);
      dispatchEvent(new PopStateEvent("popstate"));
    }, url);
    await page.getByRole("heading", { level: 1 }).waitFor();
    if (text) await page.getByRole("main").getByText(text).filter({ visible: true }).first().waitFor();
    await until(async () => !(await page.locator(".state.loading, .awaited").count()));

    for (const width of [375, 1440]) {
      await page.setViewportSize({ width, height: 800 });
      faults.push(...(await page.evaluate(layoutFaults)).map((fault) => `${url} at ${width} px: ${fault}`));
    }
  };

  for (const [view, text] of Object.values(VIEWS).flatMap((views) => Object.entries(views))) {
    await inspect(`/ui${path(view)}`, text);
    const tabs = page.getByRole("navigation", { name: "Sections" }).locator("a:not([aria-current])");
    for (const url of await tabs.evaluateAll((links) => links.map((link) => link.getAttribute("href") ?? "")))
      await inspect(url);
  }
  assert.deepEqual(faults, []);

  // The check itself must notice both kinds of fault.
  await page.getByRole("heading", { level: 1 }).evaluate((heading) => {
    heading.style.cssText = "position: fixed; right: -10px; width: 40px";
  });
  assert.match((await page.evaluate(layoutFaults)).join("\n"), /^h1 .* sticks out$.*^h1 .* breaks inside "Single"$/ms);
});
