// Measures the cluster page in front of a peer with 1,000 machines and 10,000 tasks. `make bench` starts it.
// Usage: node bench.js URL, with the token in RIALTO_API_TOKEN

import { countBytes, launch } from "./browser.js";

const ROUNDS = 10;
const url = process.argv[2];
const token = process.env.RIALTO_API_TOKEN ?? "";
const headers = { authorization: `Bearer ${token}` };

/**
 * Runs in the page. Resolves with the time of the first frame that is painted with `count` such elements.
 * @param {[selector: string, count: number]} wanted
 * @returns {Promise<number>}
 */
function painted([selector, count]) {
  return new Promise((resolve) => {
    const check = () => {
      if (document.querySelectorAll(selector).length === count) setTimeout(() => resolve(Date.now()));
      else requestAnimationFrame(check);
    };
    requestAnimationFrame(check);
  });
}

/** @param {string} name @param {number[]} samples @param {string} unit */
function report(name, samples, unit) {
  samples.sort((a, b) => a - b);
  console.log(
    `${name}: median ${samples[samples.length >> 1]} ${unit}, ${samples[0]} to ${samples.at(-1)}, n = ${samples.length}`,
  );
}

// The first response waits until the peer has read its ledger.
await fetch(`${url}/v1/version`, { headers });
const browser = await launch();
/** @type {Record<"load" | "cpu" | "size" | "change", number[]>} */
const samples = { load: [], cpu: [], size: [], change: [] };
for (let round = 0; round < ROUNDS; round++) {
  const page = await browser.newPage({ viewport: { width: 1440, height: 900 } });
  await page.addInitScript((value) => sessionStorage.setItem("rialto.token", value), token);
  const received = await countBytes(page);
  const profiler = await page.context().newCDPSession(page);
  await profiler.send("Performance.enable", { timeDomain: "threadTicks" });
  const opened = Date.now();
  await page.goto(`${url}/ui/`, { waitUntil: "commit" });
  samples.load.push((await page.evaluate(painted, /** @type {[string, number]} */ ([".machine", 1000]))) - opened);
  const { metrics } = await profiler.send("Performance.getMetrics");
  samples.cpu.push(Math.round(1000 * (metrics.find(({ name }) => name === "TaskDuration")?.value ?? NaN)));
  samples.size.push(Math.round(received() / 1000));
  for (const action of ["drain", "undrain"]) {
    const sent = Date.now();
    const shown = page.evaluate(
      painted,
      /** @type {[string, number]} */ ([".machine[data-state=draining]", action === "drain" ? 1 : 0]),
    );
    const response = await fetch(`${url}/v1/machines/m0/${action}`, { method: "POST", headers });
    if (!response.ok) throw new Error(await response.text());
    samples.change.push((await shown) - sent);
  }
  await page.close();
}
await browser.close();
report("cluster page, empty cache, until all 1,000 machines are painted (target 1000)", samples.load, "ms");
report("CPU time of the page's main thread until then", samples.cpu, "ms");
report("received until then", samples.size, "KB");
report("a request that changes a machine, until the change is painted (target 1000)", samples.change, "ms");
