// A terminal in a task.

import { path } from "../core/api.js";
import { h, update } from "../core/dom.js";
import { can } from "../core/session.js";
import { empty, errorNotice, toast } from "../core/states.js";
import { badge, button, card, pageHeader } from "../core/widgets.js";
import { openScreen } from "../terminal/screen.js";
import { TerminalSession } from "../terminal/session.js";
import { words } from "../workloads/command.js";

const SHELL = ["sh", "-c", "command -v bash >/dev/null && exec bash; exec sh"];

/** @type {import("../core/router.js").View} */
export async function terminal({ root, params, signal }) {
  const task = params["task"] ?? "";
  const parent = /** @type {[string, string]} */ ([task, path`/tasks/${task}`]);
  if (!can("deployer")) {
    const next = "Ask an admin of the namespace for a token with the role `deployer`.";
    return root.append(pageHeader("Terminal", { parent }), card(null, empty("Your role cannot enter a task", next)));
  }
  /** @type {TerminalSession | undefined} */
  let session;
  const [status, problem] = [h("span", { role: "status" }), h("div")];
  const attributes = { class: "mono", "aria-label": "Command", placeholder: "bash or sh" };
  const command = h("input", { ...attributes, autocomplete: "off", autocapitalize: "off", spellcheck: "false" });
  const disconnect = button("Disconnect", () => session?.close());
  const onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    void connect();
  };
  const form = h("form", { class: "row", onsubmit }, command, h("button", { class: "button primary" }, "Connect"));
  const area = h("div");
  root.append(
    pageHeader("Terminal", { parent, status, actions: [form, disconnect] }),
    problem,
    h("section", { class: "terminal-frame", "aria-label": "Terminal" }, area),
    h("small", null, "Leaving this page ends the session. Shift+Tab moves the focus out of the terminal."),
  );
  const screen = await openScreen(area, signal, {
    input: (bytes) => session?.type(bytes) === false && toast(new Error("The input is too long, and was not sent.")),
    resized: () => session?.resized(),
  });

  async function connect() {
    const typed = words(command.value);
    session = new TerminalSession(screen);
    [form.hidden, disconnect.hidden] = [true, false];
    update(status, badge("connecting", "info"));
    update(problem);
    screen.start();
    try {
      const code = await session.run(task, typed.length ? typed : SHELL, () =>
        update(status, badge("connected", "ok")),
      );
      update(status, code === null ? badge("disconnected") : badge(`exit code ${code}`, code ? "bad" : "muted"));
    } catch (error) {
      update(status, badge("disconnected", "bad"));
      update(problem, errorNotice(error));
    }
    [form.hidden, disconnect.hidden] = [false, true];
  }
  signal.addEventListener("abort", () => session?.close());
  void connect();
}
