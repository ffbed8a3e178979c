/** JSON that keeps integers beyond 2^53 exact, as BigInt, in browsers that support it. */

import { bytes } from "./format.js";

/** How a reference to the object store begins, in Base64. */
const STORED_MARK = btoa("\0timeball:value");

/** A longer value is shown only in part, because its layout would freeze the page. */
export const LARGE_CHARACTERS = 100_000;

/** @type {((text: string) => unknown) | undefined} */
const rawJSON = Reflect.get(JSON, "rawJSON");

/**
 * @param {string} _key
 * @param {unknown} value
 * @param {{source?: string}} [context]
 */
function reviveInteger(_key, value, context) {
  if (typeof value !== "number" || Number.isSafeInteger(value)) return value;
  return context?.source && /^-?\d+$/.test(context.source) ? BigInt(context.source) : value;
}

/** @param {string} text */
export function parseJson(text) {
  return /\d{16}/.test(text) ? JSON.parse(text, reviveInteger) : JSON.parse(text);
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
