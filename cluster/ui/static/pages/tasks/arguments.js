/** The arguments and headers in a payload, by the same rules as the node's lists and searches. */

import { jsonBlock } from "../../components/values.js";
import { html } from "../../lib/html.js";
import { isObject, showJson, toJson } from "../../lib/json.js";

/** Shown in place of a sensitive value. */
export const MASK = "***";
const CALL_KEYS = ["task", "headers", "types", "sensitive"];
const DJANGO_KEYS = ["args", "kwargs", "backend", "enqueued_at"];
const MAX_LINE = 80;
const MAX_LISTED = 200;

/** @param {any} payload */
export function isCall(payload) {
  return (
    typeof payload?.task === "string" &&
    ("args" in payload || Object.keys(payload).every((key) => CALL_KEYS.includes(key)))
  );
}

/**
 * @param {any} payload
 * @returns {string[]}
 */
export function sensitiveNames(payload) {
  return [payload?.sensitive].flat().filter((name) => typeof name === "string");
}

/**
 * Returns the arguments and settings of a Django task; nothing for any other payload.
 * @param {any} payload
 */
export function djangoCall(payload) {
  const call = isCall(payload) && payload.args?.call;
  return isObject(call) && DJANGO_KEYS.every((key) => key in call) ? call : undefined;
}

/**
 * Returns the `args` of a task's call, or else the payload itself, with sensitive values masked.
 * @param {any} payload
 * @returns {unknown}
 */
export function maskedArguments(payload) {
  let values = isCall(payload) ? (payload.args ?? {}) : payload;
  const call = djangoCall(payload);
  if (call) values = { ...(call.args?.length && { args: call.args }), ...call.kwargs };
  const hidden = sensitiveNames(payload);
  if (!isObject(values)) return hidden.length ? MASK : values;
  return Object.fromEntries(
    Object.entries(values).map(([name, value]) => [name, hidden.includes(name) ? MASK : value]),
  );
}

/**
 * @param {object} values
 * @param {(value: any, name: string) => import("../../lib/html.js").View} show
 */
function namedValues(values, show) {
  return html`<dl class="named-values">
    ${Object.entries(values).map(([name, value]) => html`<div key=${name}><dt>${name}</dt><dd>${show(value, name)}</dd></div>`)}
  </dl>`;
}

/** @param {any} payload */
export function payloadDetails(payload) {
  const values = maskedArguments(payload);
  if (!isObject(values) || "$stored" in values || Object.keys(values).length > MAX_LISTED)
    return jsonBlock("Payload", values);
  const hidden = sensitiveNames(payload);
  /** @type {(value: unknown, name: string) => import("../../lib/html.js").View} */
  function argument(value, name) {
    if (hidden.includes(name))
      return html`<code>${MASK}</code> <span class="muted">sensitive</span>`;
    const line = showJson(value);
    return line.length > MAX_LINE
      ? jsonBlock(`Argument ${name}`, value)
      : html`<code>${line}</code>`;
  }
  const headers = isCall(payload) && isObject(payload.headers) ? payload.headers : {};
  return html`
    ${Object.keys(values).length ? namedValues(values, argument) : html`<p class="muted">None</p>`}
    ${"$inputs" in values && html`<p class="muted">The arguments under <code>$inputs</code> are filled from the results of this step's parents. Their numbers identify parents, and are not the values.</p>`}
    ${
      Object.keys(headers).length > 0 &&
      html`<h3>Headers</h3>${namedValues(headers, (value) => html`<code>${typeof value === "string" ? value : toJson(value)}</code>`)}`
    }`;
}
