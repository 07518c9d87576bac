// Takes a picture of the cluster page for scripts/screenshot.
// Usage: screenshot.js LINK FILE, where LINK comes from `rialto ui`.

import { launch } from "./browser.js";

const [link = "", path] = process.argv.slice(2);
const WIDTH = 1440;
/** An open page adds a measurement to its charts every five seconds. */
const MEASURE_MS = 75_000;
/** Less than the gap between two cards. */
const MARGIN = 14;

const browser = await launch();
try {
  const page = await browser.newPage({ viewport: { width: WIDTH, height: 900 }, colorScheme: "light" });
  await page.goto(link);
  const chart = page.locator(".card", { has: page.getByRole("figure", { name: "CPU" }) });
  await chart.waitFor();
  await page.waitForTimeout(MEASURE_MS);
  for (const text of ["All reachable", "In 3 apps", "Nothing waits"]) await page.getByText(text).waitFor();
  // The picture ends below the charts.
  const bottom = await chart.evaluate((card) => card.getBoundingClientRect().bottom);
  await page.setViewportSize({ width: WIDTH, height: Math.ceil(bottom) + MARGIN });
  await page.screenshot({ path, animations: "disabled" });
} finally {
  await browser.close();
}
