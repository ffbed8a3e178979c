/** Works out how a list was edited: which items were added, changed, moved or removed. */

import { isObject, toJson } from "./json.js";

/** The source of an item that was added. */
export const ADDED = -1;
/** The place before the first item. */
export const START = -1;

/** @typedef {{source: number, item: unknown}} Entry An item, and its index in the original. */
/**
 * @typedef {object} ListEdit
 * @property {Map<number, unknown>} kept What has become of each item that remains, by its source.
 * @property {Set<number>} moved The sources of the items that were moved.
 * @property {unknown[]} added
 * @property {Map<number, Entry[]>} placed The added and moved items, by the source that they follow.
 */

/** @param {unknown} value */
export function kindOf(value) {
  if (Array.isArray(value)) return "list";
  return isObject(value) ? "object" : "plain";
}

/**
 * @param {unknown[]} original
 * @param {unknown[]} edited
 * @returns {ListEdit}
 */
export function listEdit(original, edited) {
  const sources = sourcesOf(original, edited);
  const inPlace = longestRising(sources.filter((source) => source !== ADDED));
  /** @type {ListEdit} */
  const edit = { kept: new Map(), moved: new Set(), added: [], placed: new Map() };
  let place = START;
  for (const [at, source] of sources.entries()) {
    const item = edited[at];
    if (source === ADDED) edit.added.push(item);
    else edit.kept.set(source, item);
    if (inPlace.has(source)) {
      place = source;
      continue;
    }
    if (source !== ADDED) edit.moved.add(source);
    if (!edit.placed.has(place)) edit.placed.set(place, []);
    edit.placed.get(place)?.push({ source, item });
  }
  return edit;
}

/**
 * Returns where each edited item was in the original. Items have no ids, so this looks for an equal
 * one, then for a similar one, and then takes the one that was in the same place.
 * @param {unknown[]} original
 * @param {unknown[]} edited
 */
function sourcesOf(original, edited) {
  const sources = edited.map(() => ADDED);
  const free = new Set(original.keys());
  /** @type {(at: number, source: number) => void} */
  function pair(at, source) {
    if (sources[at] === ADDED && free.delete(source)) sources[at] = source;
  }
  const before = original.map((item) => toJson(item));
  const after = edited.map((item) => toJson(item));

  // Of equal items, as in [0, 0, 0], only the position tells which is which.
  const shift = before.length - after.length;
  for (let at = 0; at < after.length; at++) {
    if (after[at] === before[at]) pair(at, at);
    else if (shift) break;
  }
  for (let at = after.length - 1; at >= 0 && after[at] === before[at + shift]; at--)
    pair(at, at + shift);
  const equal = Map.groupBy(free, (source) => before[source]);
  for (const at of sources.keys())
    if (sources[at] === ADDED) pair(at, equal.get(after[at])?.shift() ?? ADDED);

  for (const { at, source } of similarPairs(original, edited)) pair(at, source);

  for (const at of sources.keys()) {
    if (at > 0 && sources[at - 1] === ADDED) continue;
    const source = at > 0 ? sources[at - 1] + 1 : 0;
    if (kindOf(edited[at]) === kindOf(original[source])) pair(at, source);
  }
  return sources;
}

/**
 * Pairs items that share what no other item of the original has, such as an id. Best pairs first.
 * @param {unknown[]} original
 * @param {unknown[]} edited
 */
function similarPairs(original, edited) {
  const marks = original.flatMap((item, source) =>
    [...new Set(leavesOf(item, ""))].map((leaf) => ({ leaf, source })),
  );
  const owners = Map.groupBy(marks, ({ leaf }) => leaf);
  const pairs = edited.flatMap((item, at) => {
    const shared = leavesOf(item, "").map((leaf) => owners.get(leaf) ?? []);
    const own = shared.filter((found) => found.length === 1).flat();
    const bySource = Map.groupBy(own, ({ source }) => source);
    return [...bySource].map(([source, found]) => ({ at, source, count: found.length }));
  });
  return pairs.sort((one, other) => other.count - one.count);
}

/**
 * Returns the plain values within a value, each with the keys that lead to it.
 * @param {unknown} value
 * @param {string} path
 * @returns {string[]}
 */
function leavesOf(value, path) {
  if (Array.isArray(value)) return value.flatMap((item) => leavesOf(item, `${path}[]`));
  if (!isObject(value)) return [`${path}=${toJson(value)}`];
  return Object.entries(value).flatMap(([key, item]) => leavesOf(item, `${path}.${key}`));
}

/**
 * Returns a longest increasing subsequence of distinct numbers.
 * @param {number[]} numbers
 */
function longestRising(numbers) {
  /** @type {number[]} For each length, the smallest number that ends such a sequence. */
  const ends = [];
  const previous = new Map();
  for (const number of numbers) {
    const at = ends.findLastIndex((end) => end < number);
    previous.set(number, ends[at]);
    ends[at + 1] = number;
  }
  /** @type {Set<number>} */
  const rising = new Set();
  for (let number = ends.at(-1); number !== undefined; number = previous.get(number))
    rising.add(number);
  return rising;
}
