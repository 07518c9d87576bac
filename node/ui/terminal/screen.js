// A terminal emulator that fills an element. It is the only module that uses xterm.js.

import { h } from "../core/dom.js";
import { FitAddon } from "../vendor/xterm/addon-fit.mjs";
import { Terminal } from "../vendor/xterm/xterm.mjs";

const SCROLLBACK_LINES = 5000;
/** Programs choose their colours for a dark background, so the terminal has one in both themes. */
const THEME = { background: "#0b0e13", foreground: "#e6e9ef", cursor: "#45c4c0", selectionBackground: "#45c4c055" };

/** Settles when the library's stylesheet has loaded. */
const styled = new Promise((done) =>
  document.head.append(
    h("link", { rel: "stylesheet", href: "/ui/assets/vendor/xterm/xterm.css", onload: done, onerror: done }),
  ),
);

/**
 * The content security policy forbids the `style` elements and attributes that xterm.js writes. Until `signal` is
 * aborted, their text goes to the CSS object model instead.
 * @param {AbortSignal} signal
 */
function redirectInlineStyles(signal) {
  document.createElement = (/** @type {string} */ tag) => {
    if (tag !== "style") return Document.prototype.createElement.call(document, tag);
    const sheet = new CSSStyleSheet();
    document.adoptedStyleSheets.push(sheet);
    return Object.defineProperty(h("template"), "textContent", {
      set(text) {
        sheet.replaceSync(text);
      },
    });
  };
  HTMLSpanElement.prototype.setAttribute = function (/** @type {string} */ name, /** @type {string} */ value) {
    if (name === "style") this.style.cssText = value;
    else Element.prototype.setAttribute.call(this, name, value);
  };
  signal.addEventListener("abort", () => {
    Reflect.deleteProperty(document, "createElement");
    Reflect.deleteProperty(HTMLSpanElement.prototype, "setAttribute");
    document.adoptedStyleSheets = [];
  });
}

/**
 * @param {HTMLElement} parent
 * @param {AbortSignal} signal Disposes of the terminal.
 * @param {{input: (bytes: Uint8Array) => void, resized: () => void}} listeners
 */
export async function openScreen(parent, signal, { input, resized }) {
  await styled;
  signal.throwIfAborted();
  redirectInlineStyles(signal);
  const terminal = new Terminal({
    fontFamily: getComputedStyle(parent).getPropertyValue("--mono"),
    fontSize: 13,
    scrollback: SCROLLBACK_LINES,
    theme: THEME,
    minimumContrastRatio: 3,
    // A task's output opens no link.
    linkHandler: { activate() {} },
  });
  const fit = new FitAddon();
  terminal.loadAddon(fit);
  terminal.open(parent);
  fit.fit();
  terminal.onData((text) => input(new TextEncoder().encode(text)));
  terminal.onBinary((text) => input(Uint8Array.from(text, (byte) => byte.charCodeAt(0))));
  terminal.onResize(resized);
  terminal.attachCustomKeyEventHandler(({ key, shiftKey, ctrlKey }) => {
    const isForBrowser = (key === "Tab" && shiftKey) || (key === "c" && ctrlKey && terminal.hasSelection());
    return !isForBrowser;
  });
  const observer = new ResizeObserver(() => fit.fit());
  observer.observe(parent);
  signal.addEventListener("abort", () => {
    observer.disconnect();
    terminal.dispose();
  });
  return {
    size: () => ({ columns: terminal.cols, rows: terminal.rows }),
    /** Resolves when the output is on the screen. @param {Uint8Array} bytes @returns {Promise<void>} */
    write: (bytes) => new Promise((done) => terminal.write(bytes, done)),
    /** Clears the screen for a new session, and gives it the keyboard. */
    start() {
      terminal.reset();
      terminal.focus();
    },
  };
}
