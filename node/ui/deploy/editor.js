// A text editor with line numbers, YAML colours and problems at their lines.
//
// A transparent textarea lies over the coloured copy of its text, so typing, undo and screen readers work as usual.

import { h, update } from "../core/dom.js";

/** @typedef {{line: number, tone: string, message: string}} Marker */

/** Longer files are shown without colours. */
const COLORED_LINES_MAX = 1500;

/** @param {string} line */
function colored(line) {
  const [, indent = "", key = "", rest = ""] = /^([ -]*)([\w.@/-]+(?=:(?: |$)))?(.*)$/s.exec(line) ?? [];
  const [, value = rest, comment = ""] = /^([^"'#]*?)((?:^| )#.*)$/s.exec(rest) ?? [];
  return [indent, key && h("span", { class: "key" }, key), value, comment && h("span", { class: "comment" }, comment)];
}

/** @param {(text: string) => void} onChange */
export function editor(onChange) {
  /** @type {Marker[]} */
  let markers = [];
  const copy = h("div", { class: "editor-copy", "aria-hidden": "true" });

  const draw = () => {
    const lines = area.value.split("\n");
    const byLine = Map.groupBy(markers, (marker) => Math.min(marker.line, lines.length));
    const row = (/** @type {string} */ line, /** @type {number} */ index) => {
      const [marker] = byLine.get(index + 1) ?? [];
      return h(
        "div",
        { class: `editor-line ${marker ? `marked ${marker.tone}` : ""}` },
        lines.length > COLORED_LINES_MAX ? line : colored(line),
        marker && h("em", null, marker.message),
      );
    };
    update(copy, lines.map(row));
  };
  const oninput = () => {
    draw();
    onChange(area.value);
  };
  const onkeydown = (/** @type {KeyboardEvent} */ event) => {
    if (event.key !== "Enter" || event.ctrlKey || event.metaKey || event.isComposing) return;
    const line = area.value.slice(0, area.selectionStart).split("\n").at(-1) ?? "";
    const indent = " ".repeat(line.search(/[^ ]|$/) + (line.endsWith(":") ? 2 : 0));
    // Unlike a change of the value, this command can be undone.
    if (document.execCommand("insertText", false, `\n${indent}`)) event.preventDefault();
  };
  const area = h("textarea", {
    wrap: "off",
    spellcheck: "false",
    autocapitalize: "off",
    autocomplete: "off",
    placeholder: "Paste text or drop files here.",
    oninput,
    onkeydown,
    // The frame scrolls both layers.
    onscroll: () => area.scrollTo(0, 0),
  });

  return {
    element: h("div", { class: "editor" }, h("div", null, copy, area)),
    /** @param {string} name @param {string} text @param {boolean} readOnly */
    open(name, text, readOnly) {
      area.setAttribute("aria-label", `Content of ${name}`);
      Object.assign(area, { value: text, readOnly });
      draw();
    },
    /** @param {Marker[]} current */
    mark(current) {
      markers = current;
      area.setAttribute("aria-invalid", String(markers.some((marker) => marker.tone === "bad")));
      draw();
    },
    /** Puts the cursor at a position. Both numbers start at 1. @param {number} line @param {number} column */
    goTo(line, column) {
      const before = area.value.split("\n").slice(0, line - 1);
      const offset = before.reduce((sum, text) => sum + text.length + 1, column - 1);
      area.setSelectionRange(offset, offset);
      area.focus({ preventScroll: true });
      copy.children[line - 1]?.scrollIntoView({ block: "center", inline: "start" });
    },
  };
}
