/** Lists of days, in which the node writes consecutive ones as a range: `2030-12-24/2030-12-26`. */

const DAY_MS = 86_400_000;
/** A longer range, which may end in the year 9999, counts as one item. */
const MAX_DAYS = 3_660;

/** @param {number} ms */
function dayOf(ms) {
  return new Date(ms).toISOString().slice(0, 10);
}

/**
 * Returns each day of the items once, in order. An item that is no short range stays as it is.
 * @param {readonly string[]} items
 */
export function singleDays(items) {
  const days = items.flatMap((item) => {
    const [first, last] = item.split("/").map(Date.parse);
    const length = (last - first) / DAY_MS + 1;
    const isRange = length >= 1 && length <= MAX_DAYS && item === `${dayOf(first)}/${dayOf(last)}`;
    return isRange ? Array.from({ length }, (_, at) => dayOf(first + at * DAY_MS)) : [item];
  });
  return [...new Set(days)].sort();
}

/**
 * Undoes `singleDays`.
 * @param {readonly string[]} days
 */
export function dayRanges(days) {
  /** @type {string[][]} */
  const ranges = [];
  for (const day of singleDays(days)) {
    const range = ranges.at(-1) ?? [];
    if (Date.parse(day) - Date.parse(range.at(-1) ?? "") === DAY_MS) range[1] = day;
    else ranges.push([day]);
  }
  return ranges.map((range) => range.join("/"));
}
