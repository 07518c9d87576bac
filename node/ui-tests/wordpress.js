// Uses the WordPress example as its author and as a reader.
// Usage: wordpress.js upload|view ADDRESS, where ADDRESS is that of a machine.

import assert from "node:assert/strict";

import { launch } from "./browser.js";

const [action, address] = process.argv.slice(2);
const SITE = "https://blog.test";
const PASSWORD = "correct horse battery 9!";
const SIZE = { width: 640, height: 480 };

/** @param {import("playwright-core").Page} page */
async function upload(page) {
  await page.goto(`${SITE}/wp-admin/install.php?step=1`);
  const buffer = await page.screenshot();
  await page.locator("#weblog_title").fill("Blog");
  await page.locator("#user_login").fill("ada");
  await page.locator("#admin_email").fill("ada@example.com");
  await page.locator("#pass1").fill(PASSWORD);
  await page.locator("#pass2").fill(PASSWORD);
  await page.locator("#submit").click();
  await page.getByRole("link", { name: "Log In" }).click();
  await page.locator("#user_login").fill("ada");
  await page.locator("#user_pass").fill(PASSWORD);
  await page.locator("#wp-submit").click();
  await page.waitForURL("**/wp-admin/");
  await page.goto(`${SITE}/wp-admin/media-new.php?browser-uploader`);
  await page.locator("#async-upload").setInputFiles({ name: "picture.png", mimeType: "image/png", buffer });
  await page.locator("#html-upload").click();
  await page.waitForURL("**/upload.php*");
}

/** The database knows the picture's address, and the volume has its pixels. @param {import("playwright-core").Page} page */
async function view(page) {
  const response = await page.goto(`${SITE}/?rest_route=/wp/v2/media`);
  const [{ source_url: url }] = JSON.parse((await response?.text()) ?? "");
  await page.goto(url);
  assert.equal(await page.title(), `picture.png (${SIZE.width}×${SIZE.height})`);
}

const browser = await launch([`--host-resolver-rules=MAP blog.test ${address}, MAP * ~NOTFOUND`]);
try {
  // WordPress's scripts clear and refill the fields for passwords at times of their own.
  const page = await browser.newPage({ ignoreHTTPSErrors: true, viewport: SIZE, javaScriptEnabled: false });
  page.setDefaultTimeout(120_000);
  if (action === "upload") await upload(page);
  await view(page);
} finally {
  await browser.close();
}
