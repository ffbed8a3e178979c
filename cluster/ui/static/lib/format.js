/** Formats numbers, durations and names. */

const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const short = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
/** Stands for a missing value. */
export const NONE = "–";
/** @type {[string, number][]} */
export const TIME_UNITS = [
  ["d", 86_400_000],
  ["h", 3_600_000],
  ["min", 60_000],
  ["s", 1_000],
  ["ms", 1],
];

/** @param {number | null | undefined} value */
export function count(value) {
  return value == null ? NONE : whole.format(value);
}

/** @param {number} value */
export function compact(value) {
  return short.format(value);
}

/**
 * @param {number} amount
 * @param {string} noun
 */
export function plural(amount, noun) {
  return `${count(amount)} ${noun}${amount === 1 ? "" : "s"}`;
}

/**
 * Formats as `4.2 ms`, `1.5 s` or `2 h 5 min`.
 * @param {number | null | undefined} ms
 */
export function duration(ms) {
  if (ms == null) return NONE;
  const round = (/** @type {number} */ value) => Number(value.toFixed(value < 10 ? 1 : 0));
  if (ms < 1_000) return `${round(ms)} ms`;
  if (ms < 60_000) return `${round(ms / 1_000)} s`;
  const place = TIME_UNITS.findIndex(([, size]) => ms >= size);
  const [[unit, size], [smallUnit, smallSize]] = TIME_UNITS.slice(place);
  const [amount, rest] = [Math.floor(ms / size), Math.floor((ms % size) / smallSize)];
  return `${count(amount)} ${unit}${rest && amount < 10 ? ` ${rest} ${smallUnit}` : ""}`;
}

/**
 * Formats without rounding, as `90 min`.
 * @param {number} ms
 */
export function exactDuration(ms) {
  const [unit, size] = TIME_UNITS.find(([, each]) => ms > 0 && ms % each === 0) ?? ["ms", 1];
  return `${count(ms / size)} ${unit}`;
}

/** @param {number | null | undefined} size */
export function bytes(size) {
  if (size == null) return NONE;
  const power = Math.min(Math.floor(Math.log2(size || 1) / 10), 4);
  const value = size / 1_024 ** power;
  const unit = ["B", "KiB", "MiB", "GiB", "TiB"][power];
  return `${value.toFixed(power && value < 100 ? 1 : 0)} ${unit}`;
}

/**
 * Turns one of the API's identifiers, such as `attempts_exhausted:timed_out`, into words.
 * @param {string} identifier
 */
export function words(identifier) {
  return /^[a-z_:]+$/.test(identifier)
    ? identifier.replaceAll("_", " ").replaceAll(":", ": ")
    : identifier;
}

/**
 * @param {string} text
 * @param {string | RegExp} [separator]
 */
export function splitList(text, separator = ",") {
  return text
    .split(separator)
    .map((item) => item.trim())
    .filter(Boolean);
}

/**
 * Describes how jobs are grouped, as in "up to 500 jobs within 1 s".
 * @param {Api.Batch} batch
 */
export function batchLimits({ size, wait_ms }) {
  return `up to ${plural(size, "job")}${wait_ms ? ` within ${duration(wait_ms)}` : ""}`;
}
