// Log receivers, and the command that forwards a port.

import { deploy, open, rialto, test } from "./harness.js";

const COMPOSE = `name: talker
services:
  web: {image: host, command: [sh, -c, "echo hello; sleep 600"], stop_grace_period: 0s}
`;

test("an admin adds a log receiver, sees its problem and removes it", async (t) => {
  const { page } = await open(t, { role: "admin", path: "/log-receivers" });
  await page.getByRole("button", { name: "New receiver" }).click();
  await page.getByLabel("Name", { exact: true }).fill("otel");
  await page.getByLabel("URL").fill("http://absent.talker.rialto.internal:4318");
  await page.getByRole("button", { name: "Add", exact: true }).click();
  const row = page.getByRole("row").filter({ hasText: "otel" });
  await row.getByText("working").waitFor();
  await deploy(COMPOSE);
  await row.getByText("cannot resolve absent.talker").waitFor();
  await row.getByRole("button", { name: "Remove otel" }).click();
  await page.getByRole("button", { name: "Remove", exact: true }).click();
  await page.getByText("No log receivers").waitFor();

  const { page: task } = await open(t, { role: "deployer", path: "/tasks/talker.web.1" });
  await task.getByRole("button", { name: "Forward a port" }).click();
  await task.getByText("rialto port-forward talker.web.1 PORT").waitFor();
  await rialto(["rm", "--yes", "talker"]);
});
