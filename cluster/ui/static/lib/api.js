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
const OLD_LEADER = "The leader's release cannot do this yet: finish the upgrade first.";

/** Whether the latest request reached the node. */
export const reachable = new Store(true);
/** The latest response that rejected the API key. */
export const rejection = new Store(/** @type {ApiError | null} */ (null));
/** How many sessions have ended in this tab. What one has begun must not reach the next. */
export const endedSessions = new Store(0);
/** The warnings of the latest write that had any. */
export const warned = new Store(/** @type {readonly string[]} */ ([]));
/** The request ids of the writes that may or may not have taken effect, by method and target. */
const unanswered = new Map();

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
    /** For a write: whether it may have taken effect all the same. */
    this.uncertain = false;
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
  const session = endedSessions.value;
  // A browser would remove such a segment, and so call another endpoint.
  if (/\/\.\.?(\/|\?|$)/.test(target)) throw new ApiError(400, "a name cannot be only dots");
  // No page shows a sensitive argument. A leader of 0.25 masks a forwarded read only on request.
  // Digests tell a conflict which of them have changed.
  const masking = { Prefer: "sensitive=masked, digests=keyed" };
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
  if (session !== endedSessions.value) throw new ApiError(0, "the session has ended");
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
 * Sends a request, and repeats it across a leader change.
 * @param {string} method
 * @param {string} target
 * @param {{body: unknown, headers?: Record<string, string>, isRepeatable: boolean, parse?: typeof parseJson}} options Unless
 *   it is repeatable, it is repeated only while it has certainly had no effect.
 */
async function requestWithRetries(method, target, { body, headers, isRepeatable, parse }) {
  const session = endedSessions.value;
  const json = { "Content-Type": "application/json", ...headers };
  let uncertain = false;
  for (let attempt = 1; ; attempt++) {
    try {
      return await request(target, { method, headers: json, body: toJson(body) }, parse);
    } catch (error) {
      if (!(error instanceof ApiError && error.transient)) throw error;
      uncertain ||= error.problem?.outcome !== "not_applied";
      error.uncertain = uncertain;
      if (attempt === WRITE_ATTEMPTS || (uncertain && !isRepeatable)) throw error;
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
      if (session !== endedSessions.value) throw error;
    }
  }
}

/**
 * Sends a POST that changes nothing.
 * @param {string} target
 * @param {unknown} body
 * @param {typeof parseJson} [parse] `parseVerbatim`, for a response that is sent back.
 */
export async function postQuery(target, body, parse) {
  try {
    return await requestWithRetries("POST", target, { body, isRepeatable: true, parse });
  } catch (error) {
    if (error instanceof ApiError) error.uncertain = false;
    throw error;
  }
}

/**
 * Makes a change. It takes effect once, even if its response is lost and it is sent again.
 * @param {string} method
 * @param {string} target
 * @param {unknown} [body]
 * @param {Record<string, string>} [conditions]
 */
export async function send(method, target, body = {}, conditions = {}) {
  const write = `${method} ${target}`;
  const id = unanswered.get(write) ?? newId();
  const headers = { ...conditions, [REQUEST_ID]: id };
  try {
    const response = await requestWithRetries(method, target, {
      body,
      headers,
      isRepeatable: true,
    });
    unanswered.delete(write);
    return withWarnings(response);
  } catch (error) {
    if (!(error instanceof ApiError)) throw error;
    if (error.uncertain) unanswered.set(write, id);
    // This node has the route, or it would not serve this page.
    if (error.message.startsWith("no route ")) throw new Error(OLD_LEADER);
    if (unanswered.has(write) && error.problem?.type.endsWith("key-reused"))
      throw new Error("An earlier attempt took effect, with the values that the form had then.");
    throw error;
  }
}

/**
 * Makes a change whose endpoint cannot recognise a repeat.
 * @param {string} method
 * @param {string} target
 * @param {unknown} [body]
 */
export async function sendUnrepeatable(method, target, body = {}) {
  return withWarnings(await requestWithRetries(method, target, { body, isRepeatable: false }));
}

/** @param {any} response */
function withWarnings(response) {
  if (response.warnings?.length) warned.set(response.warnings);
  return response;
}

/** Whether a write has got no response, so that sending it again is a repeat. */
export function hasUnanswered() {
  return unanswered.size > 0;
}

/** From now on, each write is a new one. */
export function forgetUnanswered() {
  unanswered.clear();
}

export function newId() {
  return crypto.getRandomValues(new Uint32Array(4)).join("-");
}

/**
 * The condition of a write that must find what the user saw. The node responds with 412 otherwise.
 * @param {string | number | null | undefined} version Without one, there is no condition.
 * @returns {Record<string, string>}
 */
export function ifMatch(version) {
  return version == null ? {} : { "If-Match": `"${version}"` };
}

/**
 * Reads an object with every change that was acknowledged so far.
 * @param {string} target
 * @param {Query} [query]
 */
export function getCurrent(target, query = {}) {
  return get(target, { ...query, consistency: "strong" });
}
