// Assembles the chunks of several tasks' logs into a bounded list of lines.

import { fromBase64 } from "./bytes.js";

export const LINES_MAX = 5000;
/** A longer line continues as a new one. */
const LINE_CHARACTERS_MAX = 4000;

/** @typedef {{task: string, stream: string, at: number, data: string}} Chunk */
/** @typedef {{task: string, stream: string, at: number, text: string}} Line */

export class LogBuffer {
  /** @type {Line[]} */
  #lines = [];
  /** @type {Map<string, {decoder: TextDecoder, open: Line | null}>} The unfinished line of each stream. */
  #streams = new Map();
  /** @type {Map<string, number>} The time of each task's last chunk. */
  #last = new Map();
  /** @type {Map<string, number>} The same, when the current connection began. */
  #received = new Map();

  /** Starts a connection, and returns the time from which it must read. Repeated chunks are skipped. */
  resume() {
    this.#received = new Map(this.#last);
    return this.#last.size ? Math.min(...this.#last.values()) : undefined;
  }

  /** @param {Chunk} chunk */
  add({ task, stream, at, data }) {
    if (!data || at <= (this.#received.get(task) ?? -1)) return;
    this.#last.set(task, at);
    const state = this.#streams.get(`${task} ${stream}`) ?? { decoder: new TextDecoder(), open: null };
    this.#streams.set(`${task} ${stream}`, state);
    const text = state.decoder.decode(fromBase64(data), { stream: true });
    for (const [part] of text.matchAll(new RegExp(`[^\\n]{1,${LINE_CHARACTERS_MAX}}\\n?|\\n`, "g"))) {
      const line = state.open ?? { task, stream, at, text: "" };
      if (!state.open) this.#lines.push(line);
      line.text += part.replace("\n", "");
      state.open = part.endsWith("\n") || line.text.length >= LINE_CHARACTERS_MAX ? null : line;
    }
    if (this.#lines.length > 2 * LINES_MAX) this.lines();
  }

  /** Adds a chunk that no later one continues. @param {Chunk} chunk */
  addWhole(chunk) {
    this.add(chunk);
    this.#streams.clear();
  }

  /** The newest lines, in order of time. */
  lines() {
    this.#lines = this.#lines.sort((a, b) => a.at - b.at).slice(-LINES_MAX);
    return this.#lines;
  }
}
