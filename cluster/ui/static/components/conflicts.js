/** Says what has changed since a dialog was opened, and what has become of the user's input. */

import { exactDuration, words } from "../lib/format.js";
import { html } from "../lib/html.js";
import { isObject, showJson } from "../lib/json.js";
import { differences } from "../lib/merge.js";
import { notice } from "./layout.js";

/** @import {Difference, Path} from "../lib/merge.js" */
/** @import {Clash} from "./form-input.js" */

/** @typedef {Record<string, unknown>} Facts JSON values or `Secret`s, by their labels. */

const MAX_CHARACTERS = 200;
/** How much of two long texts is shown before their first difference. */
const CONTEXT_CHARACTERS = 30;

/** Stands for a value that the page does not get to see. */
export class Secret {
  /**
   * @param {number} version That of the job.
   * @param {string} [digest] `KEY.HASH`. Only the hashes of one key can be compared.
   */
  constructor(version, digest = "") {
    this.version = version;
    const [key, hash] = digest.split(".");
    this.key = key;
    this.hash = hash;
  }

  /** @param {Secret} earlier */
  changeSince(earlier) {
    if (this.version === earlier.version) return null;
    if (!this.key || this.key !== earlier.key) return "may have a new value";
    return this.hash === earlier.hash ? null : "has a new value";
  }
}

/**
 * Turns settings such as `{interval_ms: 60000}` into `{Interval: "1 min"}`.
 * @param {object} settings
 * @returns {Facts}
 */
export function factsOf(settings) {
  const facts = Object.entries(settings).map(([name, value]) => {
    const label = words(name.replace(/_ms$/, ""));
    return [label[0].toUpperCase() + label.slice(1), factOf(name, value)];
  });
  return Object.fromEntries(facts);
}

/**
 * @param {string} name
 * @param {any} value
 */
function factOf(name, value) {
  if (name.endsWith("_ms") && value != null) return exactDuration(value);
  if (typeof value === "boolean") return value ? "yes" : "no";
  return value;
}

/**
 * @param {string} label
 * @param {Path} path
 */
function placeText(label, path) {
  const steps = path.map((step) => (typeof step === "number" ? `[${step}]` : `.${step}`));
  return path.length ? `${label}, at ${steps.join("").replace(/^\./, "")}` : label;
}

/**
 * @param {string} text
 * @param {number} [from]
 */
function excerpt(text, from = 0) {
  const end = from + MAX_CHARACTERS;
  return `${from ? "…" : ""}${text.slice(from, end)}${end < text.length ? "…" : ""}`;
}

/** @param {Difference} difference */
function differenceView(difference) {
  if (difference.kind !== "replaced") {
    const items = difference.items.map((item) => excerpt(showJson(item)));
    return html`${difference.kind} <b>${items.join(", ")}</b>`;
  }
  const values = [difference.was, difference.now];
  // Only quotes tell "1" from 1, or "" from a missing key.
  const isText =
    !difference.path.length && values.every((one) => one === undefined || typeof one === "string");
  const [was, now] = values.map((one) => (isText ? one : showJson(one)) ?? "none").map(String);
  let from = 0;
  if (Math.max(was.length, now.length) > MAX_CHARACTERS) {
    while (from < was.length && was[from] === now[from]) from++;
    from = Math.max(from - CONTEXT_CHARACTERS, 0);
  }
  return html`was <b>${excerpt(was, from)}</b>, is now <b>${excerpt(now, from)}</b>`;
}

/**
 * An empty fact is a missing one, and has the shape of what it is compared with.
 * @param {unknown} fact
 * @param {unknown} other
 */
function comparable(fact, other) {
  if (fact != null && fact !== "") return fact;
  if (Array.isArray(other)) return [];
  return isObject(other) ? {} : undefined;
}

/**
 * @param {string} label
 * @param {unknown} was
 * @param {unknown} now
 */
function changesOf(label, was, now) {
  if (was instanceof Secret || now instanceof Secret) {
    // Another fact shows that one was added or removed.
    const change = was instanceof Secret && now instanceof Secret && now.changeSince(was);
    return change
      ? [html`<li>${label}: <b>${change}</b>, which stays unless you have entered one</li>`]
      : [];
  }
  return differences(comparable(was, now), comparable(now, was)).map(
    (one) => html`<li>${placeText(label, one.path)}: ${differenceView(one)}</li>`,
  );
}

/**
 * @param {Facts} before
 * @param {Facts} after
 * @param {{clashes: Clash[], dropped: string[]}} input From `carryOver`.
 */
export function conflictNotice(before, after, { clashes, dropped }) {
  const labels = Object.keys({ ...before, ...after });
  const changes = labels.flatMap((label) => changesOf(label, before[label], after[label]));
  const both = clashes.map(({ label, path }) => placeText(label, path));
  return notice(
    "bad",
    html`<strong>This has changed meanwhile, so nothing was done.</strong>
      <div class="changes" role="group" aria-label="Changes" tabindex="0">
        ${changes.length ? html`<ul>${changes}</ul>` : html`<p>All that is shown here is as it was.</p>`}
      </div>
      ${both.length > 0 && html`<p>Check what you have both changed: <b>${excerpt(both.join("; "))}</b>.</p>`}
      ${dropped.length > 0 && html`<p>This input of yours no longer applies: <b>${dropped.join("; ")}</b>.</p>`}
      ${dropped.length ? "The rest" : "Your input"} is kept. Confirm again if you still want it.`,
  );
}
