// A program that runs in a task's terminal. One request streams its output, and further ones carry its input.

import { ApiError, api, path, stream } from "../core/api.js";
import { fromBase64, toBase64 } from "../workloads/bytes.js";

/** The most input in one request. */
const CHUNK_BYTES = 32 << 10;
/** The most input that waits to be sent. */
const QUEUE_BYTES_MAX = 1 << 20;
/** The pause before input that the peer had no room for is sent again. */
const BUSY_MS = 250;

/**
 * @typedef {object} Screen
 * @property {() => {columns: number, rows: number}} size
 * @property {(bytes: Uint8Array) => Promise<void>} write
 */

export class TerminalSession {
  #screen;
  #closed = new AbortController();
  /** The peer's ID for the terminal, once it is open. */
  #id = "";
  #queue = new Uint8Array();
  #isResized = false;
  #isSending = false;

  /** @param {Screen} screen */
  constructor(screen) {
    this.#screen = screen;
  }

  /**
   * Runs the program and returns its exit code, or `null` after {@link close}.
   * @param {string} task @param {string[]} command @param {() => void} opened
   * @returns {Promise<number | null>}
   */
  async run(task, command, opened) {
    const { signal } = this.#closed;
    const options = { method: "POST", body: { command, size: this.#screen.size() }, signal };
    try {
      for await (const line of stream(path`/v1/tasks/${task}/terminal`, options)) {
        if (line.failed) throw new ApiError(0, line.failed);
        if (line.exited) return line.exited.code;
        // Waiting for the screen slows down a program that prints without end.
        if (line.output) await this.#screen.write(fromBase64(line.output.data));
        if (!line.terminal) continue;
        this.#id = line.terminal;
        opened();
        void this.#send();
      }
      throw new TypeError("the stream has no last line");
    } catch (error) {
      if (signal.reason instanceof ApiError) throw signal.reason;
      if (signal.aborted) return null;
      throw error instanceof ApiError ? error : new Error("The connection to the peer was lost.", { cause: error });
    } finally {
      this.close();
    }
  }

  /** Hangs up the program. */
  close() {
    this.#closed.abort();
  }

  /** Sends input. Returns false if there is no room for it. @param {Uint8Array} bytes */
  type(bytes) {
    if (this.#closed.signal.aborted) return true;
    if (this.#queue.length + bytes.length > QUEUE_BYTES_MAX) return false;
    const queue = new Uint8Array(this.#queue.length + bytes.length);
    queue.set(this.#queue);
    queue.set(bytes, this.#queue.length);
    this.#queue = queue;
    void this.#send();
    return true;
  }

  resized() {
    this.#isResized = true;
    void this.#send();
  }

  /** Sends one request at a time, so that the input stays in order. */
  async #send() {
    if (this.#isSending || !this.#id) return;
    this.#isSending = true;
    const { signal } = this.#closed;
    while ((this.#queue.length || this.#isResized) && !signal.aborted) {
      const chunk = this.#queue.subarray(0, CHUNK_BYTES);
      const size = this.#isResized ? this.#screen.size() : null;
      this.#isResized = false;
      try {
        await api.post("/v1/terminals/input", { terminal: this.#id, data: toBase64(chunk), size }, { signal });
        this.#queue = this.#queue.subarray(chunk.length);
      } catch (error) {
        const code = error instanceof ApiError && error.code;
        // The program has ended, and the output reports how.
        if (code === "not_found") break;
        // After any other failure, it is unknown whether the program got the input.
        if (code !== "busy") this.#closed.abort(error);
        this.#isResized ||= size !== null;
        await new Promise((done) => setTimeout(done, BUSY_MS));
      }
    }
    this.#isSending = false;
  }
}
