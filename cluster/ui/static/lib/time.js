/** Shows and reads timestamps in the chosen time zone, and relative to the cluster's clock. */

import { duration } from "./format.js";
import { zone } from "./preferences.js";

export const MINUTE = 60_000;
export const HOUR = 60 * MINUTE;
export const DAY = 24 * HOUR;
/** The Date header has whole seconds and takes time to arrive, so a small difference is noise. */
const TOLERATED_SKEW_MS = 5_000;

let skewMs = 0;

/** @param {string | null} dateHeader */
export function observeClusterTime(dateHeader) {
  const differenceMs = Date.parse(dateHeader ?? "") - Date.now();
  skewMs = Math.abs(differenceMs) > TOLERATED_SKEW_MS ? differenceMs : 0;
}

/** The cluster's time, even if this computer's clock is wrong. */
export function now() {
  return Date.now() + skewMs;
}

/** @param {string | number} at */
export function toMs(at) {
  return typeof at === "number" ? at : Date.parse(at);
}

export function zoneName() {
  return zone.value === "utc" ? "UTC" : Intl.DateTimeFormat().resolvedOptions().timeZone;
}

/**
 * How far the chosen zone is ahead of UTC at a time.
 * @param {number} ms
 */
export function zoneOffsetMs(ms) {
  return zone.value === "utc" ? 0 : -new Date(ms).getTimezoneOffset() * MINUTE;
}

/**
 * Formats as `2030-01-31 09:00:00`, with milliseconds if `precise`.
 * @param {string | number} at
 */
export function dateTime(at, precise = false) {
  const ms = toMs(at);
  const text = new Date(ms + zoneOffsetMs(ms)).toISOString();
  return text.slice(0, precise ? -1 : -5).replace("T", " ");
}

/**
 * Like `dateTime`, in a schedule's zone if it has one.
 * @param {string | number} at
 * @param {string | null} [timeZone]
 */
export function dateTimeIn(at, timeZone) {
  if (!timeZone) return dateTime(at);
  try {
    // Swedish writes times as `dateTime` does.
    return new Date(at).toLocaleString("sv-SE", { timeZone });
  } catch {
    return `${dateTime(at)} (${zoneName()})`; // this browser lacks the zone
  }
}

/**
 * Rewrites the timestamps in a text of the node as `dateTimeIn` does, and names their zone.
 * @param {string} text
 * @param {string | null} [timeZone]
 */
export function withTimesIn(text, timeZone) {
  const timestamps = /\d{4}-\d\d-\d\dT[\d:.]+(?:Z|[+-]\d\d:\d\d)/g;
  return text.replace(timestamps, (at) => `${dateTimeIn(at, timeZone)} ${timeZone ?? zoneName()}`);
}

/**
 * Formats as `09:00`.
 * @param {string | number} at
 */
export function clockTime(at) {
  return dateTime(at).slice(-8, -3);
}

/** @param {string | number} at */
export function relative(at) {
  const ms = toMs(at) - now();
  if (Math.abs(ms) < 1_000) return "now";
  const text = duration(Math.round(Math.abs(ms) / 1_000) * 1_000);
  return ms < 0 ? `${text} ago` : `in ${text}`;
}

/**
 * Returns the value of a `datetime-local` input, or "" for an invalid time.
 * @param {string | number} at
 */
export function toInput(at) {
  return Number.isNaN(toMs(at)) ? "" : dateTime(at).replace(" ", "T");
}

/**
 * Reads the value of a `datetime-local` input as an ISO 8601 timestamp.
 * @param {string} value
 */
export function fromInput(value) {
  return new Date(zone.value === "utc" ? `${value}Z` : value).toISOString();
}
