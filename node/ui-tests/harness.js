// What the browser tests share: the lab, the CLI and signed-in pages. The lab test `lab_dashboard` starts them.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, writeFileSync } from "node:fs";
import { connect } from "node:net";
import { test as unlimitedTest } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { routes } from "../ui/routes.js";
import { launch } from "./browser.js";

/** @typedef {"m1" | "m2" | "m3"} MachineName */
/** @typedef {import("node:test").TestContext} TestContext */

/** The limit on every wait. It is generous, because other tests share the machine. */
export const TIMEOUT_MS = 60_000;
/** Text that runs code or adds an element if a page parses it as markup. */
export const HOSTILE = `<img src=x onerror=alert(1)><b id="hostile">'&amp;</b>`;

/** @type {{machines: Record<MachineName, {socket: string, url: string, tls: string}>, faults: string, cli: string, directory: string, shard: [number, number]}} */
export const lab = JSON.parse(process.env.RIALTO_TEST_LAB ?? "null");
export const browser = await launch();

/**
 * Declares a test with a time limit, because commands and requests have none of their own.
 * @param {string} name @param {(t: TestContext) => Promise<void>} body
 */
export function test(name, body) {
  void unlimitedTest(name, { timeout: 4 * TIMEOUT_MS }, body);
}

/**
 * Runs the CLI as the cluster's operator, and returns its output.
 * @param {string[]} args
 * @param {{input?: string, at?: MachineName}} [options]
 * @returns {Promise<string>}
 */
export function rialto(args, { input = "", at = "m1" } = {}) {
  return new Promise((resolve, reject) => {
    const all = ["--socket", lab.machines[at].socket, ...args];
    const child = execFile(lab.cli, all, (error, output) => (error ? reject(error) : resolve(output)));
    // A command that reads no input may have ended already.
    child.stdin?.on("error", () => {}).end(input);
  });
}

/** Deploys a Compose file. @param {string} yaml @param {string[]} [args] */
export function deploy(yaml, args = []) {
  const file = `${lab.directory}/compose-${process.hrtime.bigint()}.yaml`;
  writeFileSync(file, yaml);
  return rialto(["deploy", "-f", file, ...args]);
}

/**
 * Calls `check` until it returns a true value, and returns that. An exception counts as false.
 * @template T
 * @param {() => T | Promise<T>} check
 * @returns {Promise<NonNullable<T>>}
 */
export async function until(check) {
  const end = Date.now() + TIMEOUT_MS;
  for (;;) {
    let cause;
    try {
      const value = await check();
      if (value) return value;
    } catch (error) {
      cause = error;
    }
    if (Date.now() > end) throw new Error(`timed out waiting for ${check}`, { cause });
    await sleep(100);
  }
}

/** @param {"kill-peer" | "start-peer" | "power-off"} action @param {MachineName} machine */
export function fault(action, machine) {
  return askLab(`${action} ${machine}`);
}

/** Makes the repositories in the lab's directory `backups` quick to open. @param {string} password */
export function cheapenKeys(password) {
  return askLab(`cheapen-keys ${password}`);
}

/** @param {string} line */
async function askLab(line) {
  const socket = connect(lab.faults);
  socket.write(`${line}\n`);
  await once(socket, "data");
  socket.destroy();
}

/** @type {Map<string, Promise<string>>} */
const tokens = new Map();

/** A token of the user `ada`. @param {Api.Role | "cluster"} role @param {string} [namespace] @param {MachineName} [at] */
export function tokenFor(role, namespace = "default", at = "m1") {
  const scope = role === "cluster" ? ["--cluster-admin"] : ["--role", role, "--namespace", namespace];
  const create = async () =>
    JSON.parse(await rialto(["-o", "json", "token", "create", "--user", "ada", ...scope], { at })).token;
  const key = `${scope} ${at}`;
  const token = tokens.get(key) ?? until(create);
  tokens.set(key, token);
  return token;
}

/**
 * Opens an empty page in a new browser profile. An exception, an alert or a violation of the content security policy
 * fails the test. With `RIALTO_UI_SCREENSHOTS=DIRECTORY`, the last state of the page is saved.
 * @param {TestContext} t
 */
export async function newPage(t) {
  // The identity provider has a private authority.
  const context = await browser.newContext({ viewport: { width: 1280, height: 800 }, ignoreHTTPSErrors: true });
  context.setDefaultTimeout(TIMEOUT_MS);
  const page = await context.newPage();
  /** @type {string[]} */
  const problems = [];
  page.on("pageerror", (error) => problems.push(error.stack ?? error.message));
  page.on("dialog", (dialog) => {
    problems.push(`an alert opened: ${dialog.message()}`);
    void dialog.dismiss();
  });
  page.on(
    "console",
    (message) => /Content.Security.Policy|Trusted ?(Type|HTML)/i.test(message.text()) && problems.push(message.text()),
  );
  t.after(async () => {
    const directory = process.env.RIALTO_UI_SCREENSHOTS;
    if (directory) {
      mkdirSync(directory, { recursive: true });
      await page.screenshot({ path: `${directory}/${t.name.replace(/\W+/g, "-")}.png`, fullPage: true });
    }
    if (await page.locator("#hostile").count()) problems.push("text was parsed as markup");
    await context.close();
    assert.deepEqual(problems, []);
  });
  return page;
}

/**
 * Chooses an action from the menu of a table's row or of a card.
 * @param {import("playwright-core").Locator} scope @param {string | RegExp} name
 */
export async function choose(scope, name) {
  await scope.getByRole("button", { name: "Actions", exact: true }).click();
  await scope.getByRole("menuitem", { name, exact: true }).click();
}

/**
 * Opens a page through the entry of the menu that it is under, and its tab.
 * @param {import("playwright-core").Page} page @param {string} title
 */
export async function goTo(page, title) {
  const { section, path } = routes.find((route) => route.title === title && route.section) ?? {};
  assert.ok(section, `the menu has no page ${title}`);
  /** @type {(navigation: string, name: string) => Promise<void>} */
  const follow = (navigation, name) =>
    page.getByRole("navigation", { name: navigation }).getByRole("link", { name, exact: true }).click();

  await follow("Main", section);
  if (new URL(page.url()).pathname !== `/ui${path}`) await follow("Pages", title);
}

/**
 * Opens a view, signed in.
 * @param {TestContext} t
 * @param {{role?: Api.Role | "cluster", namespace?: string, token?: string, at?: MachineName, path?: string}} [options]
 */
export async function open(t, { role = "cluster", namespace, token: given, at = "m1", path = "/" } = {}) {
  const [page, token] = await Promise.all([newPage(t), given ?? tokenFor(role, namespace, at)]);
  await page.addInitScript((value) => sessionStorage.setItem("rialto.token", value), token);
  await page.goto(`${lab.machines[at].url}/ui${path}`);
  return { page, token, rialto, lab };
}
