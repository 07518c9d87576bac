// Starts the system's Chromium with the Playwright library from the target directory.

import { execFileSync } from "node:child_process";
import { createRequire } from "node:module";

/** @type {typeof import("playwright-core")} */
const { chromium } = createRequire(`${process.env.RIALTO_UI_TOOLS}/`)("playwright-core");

/** @param {string[]} flags */
export function launch(flags = []) {
  const executablePath = execFileSync("sh", ["-c", "command -v chromium"], { encoding: "utf8" }).trim();
  return chromium.launch({ executablePath, args: ["--no-proxy-server", "--disable-gpu", ...flags] });
}

/**
 * Counts the bytes that a page receives from now on, headers and open streams included.
 * @param {import("playwright-core").Page} page
 */
export async function countBytes(page) {
  const session = await page.context().newCDPSession(page);
  /** @type {Map<string, number>} */
  const sizes = new Map();
  session.on("Network.dataReceived", ({ requestId, encodedDataLength }) =>
    sizes.set(requestId, (sizes.get(requestId) ?? 0) + encodedDataLength),
  );
  session.on("Network.loadingFinished", ({ requestId, encodedDataLength }) => sizes.set(requestId, encodedDataLength));
  await session.send("Network.enable");
  return () => [...sizes.values()].reduce((sum, size) => sum + size, 0);
}
