/** Calls the public API of the node that served the page. */

import { parseJson, parseVerbatim, toJson } from "./json.js";
import { apiKey } from "./preferences.js";
import { Store } from "./store.js";
import { observeClusterTime } from "./time.js";

/** @typedef {Record<string, string | number | null | undefined>} Query */

/** The node's base URL as the browser sees it, including a proxy's path prefix. */
export const BASE_URL = new URL("..", location.href).href;
const TIMEOUT_MS = 10_000;
const WRITE_ATTEMPTS = 5;
const RETRY_MS = 600;
const REQUEST_ID = "Timeball-Request-Id";

/** Whether the latest request reached the node. */
export const reachable = new Store(true);
/** The latest response that rejected the API key. */
export const rejection = new Store(/** @type {ApiError | null} */ (null));

export class ApiError extends Error {
  /**
   * @param {number} status 0 if the node did not respond.
   * @param {string} message
   * @param {Api.Problem} [problem]
   */
  constructor(status, message, problem) {
    super(message);
    this.status = status;
    this.problem = problem;
  }

  /** Whether the same request may succeed in a moment, as it does after a leader change. */
  get transient() {
    return this.status === 0 || this.status === 503 || this.status === 504;
  }
}

/** @param {unknown} error */
export function messageOf(error) {
  const text = error instanceof Error ? error.message : String(error);
  return /^[a-z]+ /.test(text) ? text[0].toUpperCase() + text.slice(1) : text;
}

/**
 * A template tag for paths. Each value becomes exactly one segment.
 * @param {TemplateStringsArray} parts
 * @param {string[]} values
 */
export function path(parts, ...values) {
  return String.raw(parts, ...values.map(encodeURIComponent));
}

/**
 * Leaves out null and undefined values.
 * @param {Query} query
 */
export function queryString(query) {
  const pairs = Object.entries(query).filter(([, value]) => value != null);
  const text = new URLSearchParams(pairs.map(([name, value]) => [name, String(value)])).toString();
  return text && `?${text.replaceAll("+", "%20")}`;
}

/**
 * @param {string} accept
 * @param {string | null | undefined} key
 */
function headersFor(accept, key) {
  return {
    Accept: accept,
    "Timeball-Page-Origin": location.origin,
    "X-Requested-With": "XMLHttpRequest", // a sign-on proxy then responds with 401, not a redirect
    ...(key && { Authorization: `Bearer ${key}` }),
  };
}

/**
 * @param {string} target
 * @param {RequestInit & {headers?: Record<string, string>}} options
 */
async function request(target, options, parse = parseJson) {
  const key = apiKey();
  // A browser would remove such a segment, and so call another endpoint.
  if (/\/\.\.?(\/|\?|$)/.test(target)) throw new ApiError(400, "a name cannot be only dots");
  // No page shows a sensitive argument. A node of release 0.24 masks them only on request.
  const masking = { Prefer: "sensitive=masked" };
  const headers = { ...headersFor("application/json", key), ...masking, ...options.headers };
  let response;
  let text;
  try {
    const signal = AbortSignal.timeout(TIMEOUT_MS);
    response = await fetch(BASE_URL + target, { ...options, headers, signal, cache: "no-store" });
    text = await response.text();
  } catch {
    reachable.set(false);
    throw new ApiError(0, "the node did not respond");
  }
  const fromNode = response.headers.get("Content-Type")?.includes("json") ?? false;
  reachable.set(fromNode);
  if (!fromNode && response.status === 401)
    rejection.set(new ApiError(401, "the sign-on has ended: sign in again"));
  if (!fromNode) throw new ApiError(0, `a proxy responded with status ${response.status}`);
  observeClusterTime(response.headers.get("Date"));
  if (response.ok) return parse(text);
  const body = parseJson(text);
  const error = new ApiError(response.status, body.detail || body.title || text, body);
  if (response.status === 401 && key === apiKey()) rejection.set(error);
  throw error;
}

/**
 * @param {string} target A path without the leading slash.
 * @param {Query} [query]
 */
export function get(target, query = {}) {
  return request(target + queryString(query), {});
}

/**
 * Reads `limit` items of a list. The node bounds each request's work, so with a filter it may return
 * few or none although more match.
 * @param {string} target
 * @param {string} field The member of the response that has the items.
 * @param {Query & {limit: number}} query
 */
export async function getFullPage(target, field, query) {
  let page = await get(target, query);
  const items = page[field];
  while (page.cursor && items.length < query.limit) {
    page = await get(target, { ...query, cursor: page.cursor, limit: query.limit - items.length });
    items.push(...page[field]);
  }
  return { ...page, [field]: items };
}

/**
 * Yields the frames of server-sent events as they arrive. An EventSource could not send the key.
 * @param {string} target
 * @param {Query} query
 * @param {AbortSignal} signal
 * @returns {AsyncGenerator<Record<string, string>[]>}
 */
export async function* frames(target, query, signal) {
  const headers = headersFor("text/event-stream, application/problem+json", apiKey());
  const response = await fetch(BASE_URL + target + queryString(query), { headers, signal });
  if (!response.ok || !response.body)
    throw new ApiError(response.status, parseJson(await response.text()).detail);
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let part = await reader.read(); !part.done; part = await reader.read()) {
    const texts = (rest + part.value).split("\n\n");
    rest = texts.pop() ?? "";
    yield texts.map((text) =>
      Object.fromEntries(text.split("\n").map((line) => line.split(/: (.*)/s, 2))),
    );
  }
}

/**
 * Reads an object in order to send it back.
 * @param {string} target
 */
export function getVerbatim(target) {
  return request(target, {}, parseVerbatim);
}

/**
 * Sends a request with a body. It is repeated across a leader change, if that is certainly safe.
 * @param {string} method
 * @param {string} target
 * @param {unknown} [body]
 * @param {Record<string, string>} [extraHeaders]
 */
export async function send(method, target, body = {}, extraHeaders = {}) {
  const headers = { "Content-Type": "application/json", ...extraHeaders };
  for (let attempt = 1; ; attempt++) {
    try {
      return await request(target, { method, headers, body: toJson(body) });
    } catch (error) {
      if (!(error instanceof ApiError && error.transient)) throw error;
      if (error.problem?.outcome !== "not_applied" && !(REQUEST_ID in headers)) {
        const advice = "The change may have been applied: check before you try again.";
        throw new ApiError(error.status, `${error.message}. ${advice}`, error.problem);
      }
      if (attempt === WRITE_ATTEMPTS) throw error;
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
  }
}

/**
 * Returns a `send` for one form. However often the form is submitted, it takes effect once.
 * @returns {typeof send}
 */
export function sendingOnce() {
  const newId = () => crypto.getRandomValues(new Uint32Array(4)).join("-");
  let id = newId();
  let uncertain = false;
  return async (method, target, body, headers) => {
    try {
      return await send(method, target, body, { ...headers, [REQUEST_ID]: id });
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      if (error.problem?.type.endsWith("key-reused"))
        throw new Error("An earlier attempt took effect, with the values that the form had then.");
      uncertain ||= error.transient;
      // The node remembers a rejection too, so the corrected form needs another id.
      if (!uncertain) id = newId();
      if (!error.transient) throw error;
      throw new Error(`${error.message}. It is safe to submit this form again.`);
    }
  };
}
