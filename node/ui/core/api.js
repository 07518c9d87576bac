// The client of the peer's HTTP API.

import { session, token } from "./session.js";

/** A request without a response after this time fails. Streams have no limit. */
const TIMEOUT_MS = 90_000;

/**
 * @typedef {object} Options
 * @property {Record<string, string | number | boolean | null | undefined>} [query] `namespace` defaults to the selected
 *   one, and `namespace: null` omits it.
 * @property {unknown} [body] Sent as JSON, unless it is a Blob.
 * @property {AbortSignal} [signal]
 * @property {string} [method] For `stream` and `send`.
 */

/** An error response. The status is 0 if the peer did not respond. */
export class ApiError extends Error {
  /** @param {number} status @param {{code?: string, message?: string, hint?: string | null, where?: string | null}} body */
  constructor(status, body) {
    super(body.message ?? `The peer responded with status ${status}`);
    this.status = status;
    this.code = body.code ?? "internal";
    this.hint = body.hint;
    this.where = body.where;
  }
}

/**
 * A template tag that encodes each value as one path segment: path`/v1/apps/${name}`.
 * @param {TemplateStringsArray} parts
 * @param {...(string | number)} values
 */
export function path(parts, ...values) {
  return String.raw({ raw: parts }, ...values.map(encodeURIComponent));
}

/** Returns the queries of a polled list of apps or tasks. Only the first makes the peer ask all machines for runs. */
export function listingQueries() {
  let count = 0;
  return () => ({ cached: count++ > 0 || null });
}

/** Returns a new value for the `change` field of a request. */
export function changeId() {
  return [...crypto.getRandomValues(new Uint8Array(16))].map((byte) => byte.toString(16).padStart(2, "0")).join("");
}

/**
 * Sends a request and returns the successful response.
 * @param {string} route
 * @param {Options} [options]
 */
export async function send(route, { method = "GET", query, body, signal } = {}) {
  const url = new URL(route, location.origin);
  for (const [name, value] of Object.entries({ namespace: session.namespace, ...query })) {
    if (value !== null && value !== undefined) url.searchParams.set(name, String(value));
  }
  const bearer = token();
  const headers = new Headers(bearer ? { Authorization: `Bearer ${bearer}` } : {});
  const isJson = body !== undefined && !(body instanceof Blob);
  if (isJson) headers.set("Content-Type", "application/json");
  const content = isJson ? JSON.stringify(body) : /** @type {Blob | undefined} */ (body);
  let response;
  try {
    response = await fetch(url, { method, headers, body: content, signal, credentials: "omit", cache: "no-store" });
  } catch (error) {
    if (signal?.aborted && signal.reason?.name !== "TimeoutError") throw error;
    const hint = "Check that the peer and `rialto ui` still run, or open the dashboard of another peer.";
    throw new ApiError(0, { code: "unreachable", message: "The peer does not respond", hint });
  }
  if (response.ok) return response;
  const error = new ApiError(response.status, await response.json().catch(() => ({})));
  if (error.status === 401 && session.user) dispatchEvent(new CustomEvent("rialto:unauthorized", { detail: error }));
  throw error;
}

/** @param {string} method @param {string} route @param {Options} [options] @returns {Promise<any>} */
async function json(method, route, options = {}) {
  const timeout = AbortSignal.timeout(TIMEOUT_MS);
  const signal = options.signal ? AbortSignal.any([options.signal, timeout]) : timeout;
  return (await send(route, { ...options, method, signal })).json();
}

/** Requests with a JSON response. Each rejects with an {@link ApiError}. */
export const api = {
  /** @param {string} route @param {Options} [options] */
  get: (route, options) => json("GET", route, options),
  /** @param {string} route @param {Options} [options] */
  delete: (route, options) => json("DELETE", route, options),
  /** @param {string} route @param {unknown} [body] @param {Options} [options] */
  post: (route, body, options) => json("POST", route, { ...options, body }),
  /** @param {string} route @param {unknown} [body] @param {Options} [options] */
  put: (route, body, options) => json("PUT", route, { ...options, body }),
  /** @param {string} route @param {unknown} [body] @param {Options} [options] */
  patch: (route, body, options) => json("PATCH", route, { ...options, body }),
};

/**
 * Yields the values of an NDJSON response, and skips its heartbeats.
 * @param {string} route
 * @param {Options} [options]
 * @returns {AsyncGenerator<any>}
 */
export async function* stream(route, options) {
  const { body } = await send(route, options);
  if (!body) return;
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  try {
    let rest = "";
    for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
      const lines = (rest + chunk.value).split("\n");
      rest = lines.pop() ?? "";
      for (const line of lines) if (line.trim()) yield JSON.parse(line);
    }
  } finally {
    reader.cancel().catch(() => {});
  }
}
