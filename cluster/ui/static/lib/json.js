/** JSON that keeps integers beyond 2^53 exact, and a user's 1.0, in browsers that support it. */

import { bytes } from "./format.js";

/** How a reference to the object store begins, in Base64. */
const STORED_MARK = btoa("\0timeball:value");

/** A longer value is shown only in part, because its layout would freeze the page. */
export const LARGE_CHARACTERS = 100_000;

/** The members of a response that hold a user's value. Pages show these, but do not compute. */
const USER_VALUES = ["payload", "result", "value"];
/** Matches every text with a number that JavaScript would change. */
const MAY_CHANGE = /\d{16}|(\.0|\de\+?\d+)([,\]}]|$)/;

/** @type {((text: string) => unknown) | undefined} */
const rawJSON = Reflect.get(JSON, "rawJSON");

/**
 * @param {string} _key
 * @param {unknown} value
 * @param {{source?: string}} [context]
 */
function reviveWhole(_key, value, context) {
  if (!Number.isInteger(value) || !context?.source || !rawJSON) return value;
  if (!/^-?\d+$/.test(context.source)) return rawJSON(context.source);
  return Number.isSafeInteger(value) ? value : BigInt(context.source);
}

/**
 * Returns a number's text if it was parsed as an opaque value.
 * @param {any} value
 * @returns {string | undefined}
 */
export function numberText(value) {
  return isObject(value) ? undefined : value?.rawJSON;
}

/**
 * Turns the node's own floats back into numbers.
 * @param {any} value
 */
function withOwnNumbers(value) {
  if (typeof value !== "object" || value === null) return value;
  if (numberText(value)) return Number(value.rawJSON);
  for (const key of Object.keys(value))
    if (!USER_VALUES.includes(key)) value[key] = withOwnNumbers(value[key]);
  return value;
}

/**
 * Parses a user's value. A whole float, such as 1.0, becomes opaque as in `parseVerbatim`.
 * @param {string} text
 */
export function parseValue(text) {
  return JSON.parse(text, reviveWhole);
}

/**
 * Parses a response.
 * @param {string} text
 */
export function parseJson(text) {
  return MAY_CHANGE.test(text) ? withOwnNumbers(parseValue(text)) : JSON.parse(text);
}

/**
 * Parses numbers as opaque values that `toJson` writes back as they were: 1.0 does not become 1.
 * @param {string} text
 */
export function parseVerbatim(text) {
  if (!rawJSON) throw new Error("this browser cannot copy numbers exactly: use a newer one");
  /** @type {(key: string, value: unknown, context?: {source?: string}) => unknown} */
  const keep = (_key, value, context) =>
    typeof value === "number" ? rawJSON(context?.source ?? "") : value;
  return JSON.parse(text, keep);
}

/**
 * @param {unknown} value
 * @param {number} [indent]
 */
export function toJson(value, indent) {
  return JSON.stringify(
    value,
    (_key, item) => (typeof item === "bigint" ? rawJSON?.(String(item)) : item),
    indent,
  );
}

/**
 * Like `toJson`, with the size of each value in the object store in place of its reference.
 * A large value is not indented.
 * @param {unknown} value
 * @param {number} [indent]
 */
export function showJson(value, indent) {
  /** @type {(key: string, item: any) => unknown} */
  function shown(_key, item) {
    if (typeof item === "bigint") return rawJSON?.(String(item));
    const isStored = typeof item?.$stored === "string" && item.$stored.startsWith(STORED_MARK);
    return isStored && item.$bytes > 0 ? `<stored, ${bytes(Number(item.$bytes))}>` : item;
  }
  const line = JSON.stringify(value, shown);
  return indent && line.length <= LARGE_CHARACTERS ? JSON.stringify(value, shown, indent) : line;
}

/**
 * Whether a value is a JSON object. A number from `parseVerbatim` is not.
 * @param {unknown} value
 * @returns {value is Record<string, any>}
 */
export function isObject(value) {
  return (
    typeof value === "object" && value !== null && Object.getPrototypeOf(value) === Object.prototype
  );
}
