// Takes a picture of the overview for scripts/screenshot.
// Usage: screenshot.js LINK FILE, where LINK comes from `rialto ui`.

import { launch } from "./browser.js";

const [link = "", path] = process.argv.slice(2);
const WIDTH = 1440;
/** Less than the gap between two cards. */
const MARGIN = 14;

const browser = await launch();
try {
  const page = await browser.newPage({ viewport: { width: WIDTH, height: 900 }, colorScheme: "light" });
  page.setDefaultTimeout(120_000);
  await page.goto(link);
  const picture = page.getByRole("region", { name: "Machines and tasks" });
  for (const text of ["All reachable", "In 3 apps", "Nothing waits"]) await page.getByText(text).waitFor();
  await page.waitForFunction(() => document.querySelectorAll("[data-label='Last release'] time").length === 3);
  await page.waitForFunction(() => !document.querySelector(".awaited, .badge.info"));

  // The picture ends below the machines.
  const bottom = await picture.evaluate((card) => card.getBoundingClientRect().bottom);
  await page.setViewportSize({ width: WIDTH, height: Math.ceil(bottom) + MARGIN });
  await page.screenshot({ path, animations: "disabled" });
} finally {
  await browser.close();
}
