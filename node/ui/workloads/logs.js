// The live log of an app, a service or a task, with search. Its history is searched on the machines.

import { ApiError, path, stream } from "../core/api.js";
import { seriesColor } from "../core/chart.js";
import { h, keep, update } from "../core/dom.js";
import { clock, count, listed, number } from "../core/format.js";
import { pause } from "../core/live.js";
import { setQuery } from "../core/router.js";
import { empty, errorNotice, loading } from "../core/states.js";
import { badge, button, segmented } from "../core/widgets.js";
import { withoutControls } from "./bytes.js";
import { LINES_MAX, LogBuffer } from "./log-buffer.js";

/** @typedef {import("./log-buffer.js").Line} Line */

/** The earlier lines of each task that are loaded at first. */
const TAIL = 300;
const DRAW_MS = 150;
/** The pause in typing after which the machines search. */
const TYPING_MS = 400;
const RECONNECT_MS = 2000;

/**
 * Returns a card that follows a log. The URL holds its settings.
 * @param {string} name An app, a service or a task.
 * @param {URLSearchParams} query
 * @param {AbortSignal} signal
 * @param {HTMLElement} [picker] A further control for the toolbar.
 */
export function logCard(name, query, signal, picker) {
  const isOneTask = name.split(".").length > 2;
  let buffer = new LogBuffer();
  let connection = new AbortController();
  let [source, tail] = [query.get("log") ?? "all", TAIL];
  let [state, timer, typing] = ["connecting", 0, 0];
  /** @type {unknown} */
  let failure = null;
  /** @type {WeakMap<Line, {text: string, node: HTMLElement}>} */
  let nodes = new WeakMap();
  /** @type {Map<string, string>} */
  const colors = new Map();

  const oninput = () => {
    setQuery({ search: search.value });
    nodes = new WeakMap();
    draw(true);
    clearTimeout(typing);
    if (source === "history") typing = window.setTimeout(restart, TYPING_MS);
  };
  const label = "Search the log";
  const search = h("input", { type: "search", placeholder: label, "aria-label": label, oninput });
  search.value = query.get("search") ?? "";
  // The pane follows new lines while this button is hidden.
  const latest = button("Jump to the end", () => draw(true), { small: true, kind: "primary" });
  const onscroll = () => (latest.hidden = pane.scrollHeight - pane.scrollTop - pane.clientHeight < 24);
  const pane = h("div", { class: "log", role: "log", "aria-live": "off", "aria-label": "Log", tabindex: 0, onscroll });
  const [tools, problem, footer] = [h("div", { class: "row" }), h("div"), h("div", { class: "row log-footer" })];

  /** @param {Line} line */
  function lineNode(line) {
    const held = nodes.get(line);
    if (held?.text === line.text) return held.node;
    const color = colors.get(line.task) ?? seriesColor(colors.size);
    colors.set(line.task, color);
    const node = h(
      "div",
      { class: `log-line ${line.stream}` },
      h("time", { title: new Date(line.at).toLocaleString() }, clock(line.at)),
      !isOneTask && h("b", { style: { "--task": color } }, line.task.slice(line.task.indexOf(".") + 1)),
      h("span", null, marked(withoutControls(line.text), search.value)),
    );
    nodes.set(line, { text: line.text, node });
    return keep(node);
  }

  function selected() {
    const wanted = search.value.toLowerCase();
    const fits = (/** @type {Line} */ line) =>
      (source !== "stderr" || line.stream === source) &&
      (!wanted || withoutControls(line.text).toLowerCase().includes(wanted));
    return buffer.lines().filter(fits);
  }

  function draw(toEnd = !!latest.hidden) {
    timer = 0;
    const [lines, total] = [selected(), buffer.lines().length];
    const nothing =
      total || (source === "history" && search.value && state === "ended")
        ? empty("No line matches", "Change the search, or load more lines.")
        : state === "connecting"
          ? loading()
          : empty("No output", isLive(source) ? "Lines appear here when a task writes them." : undefined);
    update(pane, lines.length ? lines.map(lineNode) : nothing);
    if (toEnd) pane.scrollTop = pane.scrollHeight;
    latest.hidden = toEnd;
    update(problem, failure !== null && errorNotice(failure));
    /** @type {Array<[string, string]>} */
    const sources = [
      ["all", "All output"],
      ["stderr", "stderr"],
      ["previous", "Previous attempt"],
      ["history", "History"],
    ];
    update(tools, segmented("Output", sources, source, choose), button("Download", download, { small: true }));
    update(
      footer,
      badge(state, state === "live" ? "ok" : "muted"),
      h("small", null, lines.length < total ? `${number(lines.length)} of ` : "", count(total, "line")),
      total >= tail && tail < LINES_MAX && button("Load more", loadMore, { small: true, kind: "quiet" }),
    );
  }

  function drawSoon() {
    timer ||= window.setTimeout(() => draw(), DRAW_MS);
  }

  /** @param {string} value */
  function choose(value) {
    const isSameLog = isLive(value) && isLive(source);
    source = value;
    setQuery({ log: value === "all" ? null : value });
    if (isSameLog) draw(true);
    else restart();
  }

  function loadMore() {
    tail = LINES_MAX;
    restart();
  }

  function download() {
    const text = selected().map((line) => `${new Date(line.at).toISOString()} ${line.task} ${line.text}\n`);
    const url = URL.createObjectURL(new Blob(text, { type: "application/octet-stream" }));
    h("a", { href: url, download: `${name}.log` }).click();
    URL.revokeObjectURL(url);
  }

  function restart() {
    [buffer, state, failure] = [new LogBuffer(), "connecting", null];
    draw(true);
    connect();
  }

  /** A browser allows few connections to one peer, so a hidden tab holds none. */
  function connect() {
    connection.abort();
    connection = new AbortController();
    const read = source === "history" ? searchHistory : follow;
    if (!document.hidden) void read(AbortSignal.any([signal, connection.signal]));
  }

  /** @param {AbortSignal} until */
  async function searchHistory(until) {
    if (state === "ended") return;
    buffer = new LogBuffer();
    const options = { grep: search.value ? escaped(search.value) : undefined, ignore_case: true, tail };
    /** @type {string[]} */
    const messages = [];
    try {
      for await (const line of stream(path`/v1/logs/${name}/search`, { query: options, signal: until })) {
        const missing = line.failed ?? line.skipped;
        if (missing) {
          messages.push(missing.message);
          failure = new ApiError(0, { ...missing, message: listed(messages) });
        }
        if (line.output) buffer.addWhole(line.output);
        drawSoon();
      }
    } catch (error) {
      if (until.aborted) return;
      failure = error;
    }
    state = "ended";
    drawSoon();
  }

  /** @param {AbortSignal} until */
  async function follow(until) {
    const previous = source === "previous";
    while (!until.aborted) {
      try {
        const since = buffer.resume();
        const options = { follow: true, previous, tail, since: previous ? undefined : since };
        const quiet = window.setTimeout(() => {
          if (state === "connecting") state = "waiting";
          drawSoon();
        }, RECONNECT_MS);
        let problems = 0;
        for await (const line of stream(path`/v1/logs/${name}`, { query: options, signal: until })) {
          if (line.failed) [failure, problems] = [new ApiError(0, line.failed), problems + 1];
          else if (!problems) failure = null;
          if (line.output) buffer.add(line.output);
          // A finished log is read again and again, in case a task restarts.
          if (state !== "ended" || line.output?.data) state = "live";
          drawSoon();
        }
        clearTimeout(quiet);
        state = "ended";
      } catch (error) {
        if (until.aborted) return;
        const isAbsent = error instanceof ApiError && error.status === 404;
        [state, failure] = [isAbsent ? "waiting" : "reconnecting", isAbsent && !previous ? null : error];
      }
      drawSoon();
      if (previous) return;
      await pause(RECONNECT_MS, until);
    }
  }

  const resizes = new ResizeObserver(drawSoon);
  resizes.observe(pane);
  signal.addEventListener("abort", () => resizes.disconnect());
  document.addEventListener("visibilitychange", connect, { signal });
  restart();
  return h(
    "section",
    { class: "card", "aria-label": "Logs" },
    h("header", null, h("div", { class: "row" }, picker ?? h("h2", null, "Logs"), search), tools),
    problem,
    h("div", { class: "log-frame" }, pane, latest),
    footer,
  );
}

/** @param {string} source */
function isLive(source) {
  return source !== "previous" && source !== "history";
}

/** Returns a regular expression that matches `word`. @param {string} word */
function escaped(word) {
  return word.replace(/[.*+?^${}()|[\]\\]/g, "\\$&");
}

/** Highlights each occurrence of `word`. @param {string} text @param {string} word */
function marked(text, word) {
  if (!word) return text;
  const pattern = new RegExp(`(${escaped(word)})`, "i");
  return text.split(pattern).map((part, index) => (index % 2 ? h("mark", null, part) : part));
}
