// A dialog that runs commands in a task and shows their output.

import { ApiError, path, stream } from "../core/api.js";
import { dialog, field } from "../core/dialog.js";
import { h, update } from "../core/dom.js";
import { errorNotice } from "../core/states.js";
import { badge, button } from "../core/widgets.js";
import { fromBase64, withoutControls } from "./bytes.js";

/** The most characters of output that the dialog keeps. */
const OUTPUT_MAX = 200_000;
const DRAW_MS = 50;
/** Runs a command line. A disconnect signals only the first process, which passes the signal to its process group. */
const SHELL = ["sh", "-c", `trap 'trap - HUP; kill -HUP 0' HUP; sh -c "$0" & wait $!`];

/** Splits a command at spaces outside quotes. @param {string} text */
export function words(text) {
  const found = text.match(/(?:"[^"]*"|'[^']*'|\S)+/g) ?? [];
  return found.map((word) => word.replace(/"([^"]*)"|'([^']*)'/g, "$1$2"));
}

/** @param {string} task */
export function commandDialog(task) {
  const attributes = { class: "mono", "aria-label": "Command", placeholder: "ls -l /", required: true };
  const input = h("input", { ...attributes, autocomplete: "off", autocapitalize: "off", spellcheck: "false" });
  const useShell = h("input", { type: "checkbox", checked: true });
  const output = h("pre", { class: "log command-output", tabindex: 0, "aria-label": "Output", hidden: true });
  const result = h("div", { class: "row", role: "status" });
  let running = new AbortController();

  const onsubmit = async (/** @type {Event} */ event) => {
    event.preventDefault();
    running.abort();
    const own = (running = new AbortController());
    const command = useShell.checked ? [...SHELL, input.value] : words(input.value);
    const decoders = { stdout: new TextDecoder(), stderr: new TextDecoder() };
    let [text, timer] = ["", 0];
    const draw = () => {
      timer = 0;
      if (own !== running) return;
      output.textContent = withoutControls(text);
      output.scrollTop = output.scrollHeight;
    };
    output.hidden = false;
    draw();
    input.select();
    const stop = button("Stop", () => own.abort(), { small: true });
    update(result, badge("running", "info"), stop);
    /** @type {HTMLElement} */
    let outcome = badge("disconnected", "bad");
    try {
      const options = { method: "POST", body: { command }, signal: own.signal };
      for await (const line of stream(path`/v1/tasks/${task}/command`, options)) {
        if (line.failed) throw new ApiError(0, line.failed);
        if (line.exited) outcome = badge(`exit code ${line.exited.code}`, line.exited.code ? "bad" : "ok");
        if (!line.output) continue;
        const decoder = line.output.stream === "stderr" ? decoders.stderr : decoders.stdout;
        text = (text + decoder.decode(fromBase64(line.output.data), { stream: true })).slice(-OUTPUT_MAX);
        timer ||= window.setTimeout(draw, DRAW_MS);
      }
    } catch (error) {
      outcome = own.signal.aborted ? badge("stopped", "muted") : errorNotice(error);
    }
    draw();
    if (own === running) update(result, outcome);
  };

  const form = h(
    "form",
    { class: "stack", onsubmit },
    h("div", { class: "command-line" }, input, h("button", { class: "button primary" }, "Run")),
    field("Run it with sh", useShell, "The command gets no input. For that, open the terminal."),
  );
  const node = dialog(`Run a command in ${task}`, [form, output, result], { wide: true });
  node.addEventListener("close", () => running.abort());
}
