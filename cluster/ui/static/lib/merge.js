/**
 * Compares and merges JSON values. Numbers may be opaque, as from `parseVerbatim`, and undefined
 * stands for a missing value.
 */

import { isObject, toJson } from "./json.js";
import { ADDED, kindOf, listEdit, START } from "./list-edits.js";

/** @typedef {(string | number)[]} Path The keys and indexes that lead to a part of a value. */
/**
 * @typedef {{path: Path} & (
 *   {kind: "replaced", was: unknown, now: unknown} |
 *   {kind: "added" | "removed" | "moved", items: unknown[]}
 * )} Difference
 */

/**
 * @param {unknown} one
 * @param {unknown} other
 */
function isSame(one, other) {
  return toJson(one) === toJson(other);
}

/**
 * @param {Record<string, unknown>} object
 * @param {string} key A user's key, which may be `constructor`.
 */
function memberOf(object, key) {
  return Object.hasOwn(object, key) ? object[key] : undefined;
}

/**
 * Lists the smallest parts in which two values differ.
 * @param {unknown} was
 * @param {unknown} now
 * @param {Path} [path]
 * @returns {Difference[]}
 */
export function differences(was, now, path = []) {
  if (isSame(was, now)) return [];
  if (isObject(was) && isObject(now)) {
    return Object.keys({ ...was, ...now }).flatMap((key) =>
      differences(memberOf(was, key), memberOf(now, key), [...path, key]),
    );
  }
  if (!(Array.isArray(was) && Array.isArray(now))) return [{ path, kind: "replaced", was, now }];
  const { kept, moved, added } = listEdit(was, now);
  /** @type {Extract<Difference, {items: unknown}>[]} */
  const ofList = [
    { path, kind: "added", items: added },
    { path, kind: "removed", items: was.filter((_, source) => !kept.has(source)) },
    { path, kind: "moved", items: [...moved].map((source) => kept.get(source)) },
  ];
  return [
    ...ofList.filter(({ items }) => items.length),
    ...[...kept].flatMap(([source, item]) => differences(was[source], item, [...path, source])),
  ];
}

/**
 * Combines two edits of `base`. What only one of them has changed is changed in the result.
 *
 * `clashes` lists what both have changed differently. The result has `mine` there, except that a
 * list keeps the new items of both: it may be a set of addresses, of which each has replaced one.
 * @param {unknown} base
 * @param {unknown} mine
 * @param {unknown} theirs
 */
export function merge(base, mine, theirs) {
  /** @type {Path[]} */
  const clashes = [];
  return { value: mergeAt([], { base, mine, theirs }, clashes), clashes };
}

/**
 * @template T
 * @typedef {{base: T, mine: T, theirs: T}} Versions
 */

/**
 * @param {Path} path
 * @param {Versions<unknown>} versions
 * @param {Path[]} clashes
 * @returns {unknown}
 */
function mergeAt(path, { base, mine, theirs }, clashes) {
  if (isSame(mine, base)) return theirs;
  if (isSame(theirs, base) || isSame(theirs, mine)) return mine;
  // If both have made a list or an object of something else, all that is in it is new.
  if (Array.isArray(mine) && Array.isArray(theirs))
    return mergeLists(path, { base: Array.isArray(base) ? base : [], mine, theirs }, clashes);
  if (isObject(mine) && isObject(theirs))
    return mergeObjects(path, { base: isObject(base) ? base : {}, mine, theirs }, clashes);
  clashes.push(path);
  return mine;
}

/**
 * @param {Path} path
 * @param {Versions<Record<string, unknown>>} versions
 * @param {Path[]} clashes
 */
function mergeObjects(path, { base, mine, theirs }, clashes) {
  const keys = { base: Object.keys(base), mine: Object.keys(mine), theirs: Object.keys(theirs) };
  const order = /** @type {string[]} */ (mergeLists(path, keys, []));
  // A key that they have removed stays if I have changed its value.
  const entries = [...new Set([...order, ...keys.mine, ...keys.theirs])].map((key) => {
    const members = {
      base: memberOf(base, key),
      mine: memberOf(mine, key),
      theirs: memberOf(theirs, key),
    };
    return [key, mergeAt([...path, key], members, clashes)];
  });
  return Object.fromEntries(entries.filter(([, value]) => value !== undefined));
}

/**
 * @param {Path} path
 * @param {Versions<unknown[]>} versions
 * @param {Path[]} clashes
 */
function mergeLists(path, { base, mine, theirs }, clashes) {
  const own = listEdit(base, mine);
  const other = listEdit(base, theirs);
  /** @param {typeof own} edit */
  const changedBy = ({ kept }) =>
    [...kept].filter(([source, item]) => !isSame(item, base[source])).map(([, item]) => item);
  /** @param {number} source */
  function merged(source) {
    const item = { base: base[source], mine: own.kept.get(source), theirs: other.kept.get(source) };
    return mergeItem([...path, source], item, clashes);
  }
  // An item that both have brought in appears once.
  const isInTheirs = takingFrom([...other.added, ...changedBy(other)]);
  const isInMine = takingFrom(changedBy(own));
  return [START, ...base.keys()].flatMap((place) => {
    const stays = place !== START && !own.moved.has(place) && !other.moved.has(place);
    const byThem = (other.placed.get(place) ?? []).flatMap(({ source, item }) => {
      if (source === ADDED) return isInMine(item) ? [] : [item];
      return own.moved.has(source) ? [] : merged(source);
    });
    const byMe = (own.placed.get(place) ?? []).flatMap(({ source, item }) => {
      if (source === ADDED) return isInTheirs(item) ? [] : [item];
      return merged(source);
    });
    return [...(stays ? merged(place) : []), ...byThem, ...byMe];
  });
}

/**
 * Returns the items that one item of a list becomes: none, one or two.
 * @param {Path} path
 * @param {Versions<unknown>} versions
 * @param {Path[]} clashes
 */
function mergeItem(path, versions, clashes) {
  const { mine, theirs } = versions;
  const known = clashes.length;
  const item = mergeAt(path, versions, clashes);
  const isReplaced = clashes.length > known && kindOf(mine) === "plain";
  return (isReplaced ? [theirs, mine] : [item]).filter((one) => one !== undefined);
}

/**
 * Returns a function that says whether an item is among these, and if so removes it from them.
 * @param {unknown[]} items
 */
function takingFrom(items) {
  const byText = Map.groupBy(items, (item) => toJson(item));
  return (/** @type {unknown} */ item) => byText.get(toJson(item))?.pop() !== undefined;
}
