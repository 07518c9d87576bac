// Runs the lab's shard of the files *.test.js in the order of their names, with one browser. `RIALTO_UI_TESTS` is a
// pattern that selects among them.

import { readdirSync } from "node:fs";
import { describe, after } from "node:test";

import { browser, lab } from "./harness.js";

const selected = new RegExp(process.env.RIALTO_UI_TESTS ?? "");
const [shard, shards] = lab.shard;
const files = readdirSync(new URL(".", import.meta.url))
  .filter((file) => file.endsWith(".test.js") && selected.test(file))
  .sort()
  .filter((_, index) => index % shards === shard);

describe("the dashboard", async () => {
  after(() => browser.close());
  for (const file of files) await import(`./${file}`);
});
