/** Shows single values: states, times, links and users' text. */

import { count, NONE, words } from "../lib/format.js";
import { html } from "../lib/html.js";
import { LARGE_CHARACTERS, showJson } from "../lib/json.js";
import { href } from "../lib/router.js";
import { dateTime, relative, zoneName } from "../lib/time.js";
import { toast } from "./actions.js";

/** @typedef {"good" | "busy" | "warning" | "bad" | "neutral"} Tone */

/** @type {[Tone, string[]][]} */
const TONES = [
  ["good", ["succeeded", "completed", "done", "active", "leader", "healthy"]],
  ["busy", ["running", "leased", "open"]],
  [
    "warning",
    ["retry", "paused", "late", "draining", "missed", "quiet", "terminating", "candidate"],
  ],
  [
    "bad",
    ["dead", "failed", "lease_expired", "timed_out", "parked", "unreachable", "failing", "blocked"],
  ],
];

/** @param {string} state */
export function toneOf(state) {
  return TONES.find(([, states]) => states.includes(state))?.[0] ?? "neutral";
}

/**
 * @param {string} state
 * @param {Tone} [tone]
 */
export function badge(state, tone = toneOf(state)) {
  return html`<span class="badge ${tone}">${words(state)}</span>`;
}

/**
 * A time relative to now, with the exact time as its tooltip.
 * @param {string | null | undefined} at
 */
export function ago(at) {
  if (!at) return NONE;
  return html`<time datetime=${at} title="${dateTime(at)} ${zoneName()}">${relative(at)}</time>`;
}

/**
 * An exact time, with the relative time as its tooltip.
 * @param {string | null | undefined} at
 */
export function timestamp(at, precise = false) {
  return at && html`<time datetime=${at} title=${relative(at)}>${dateTime(at, precise)}</time>`;
}

/**
 * A link to the page of a queue, execution or other object.
 * @param {string} section
 * @param {string} id
 */
export function link(section, id, text = id) {
  return html`<a href=${href(section, id)}>${text}</a>`;
}

/**
 * A name that is cut off at its start, because a task's module comes before its function.
 * @param {string} name
 */
export function taskName(name) {
  return html`<span class="task-name" title=${name}><bdi dir="ltr">${name}</bdi></span>`;
}

/**
 * A count that is subdued if it is zero, and otherwise leads to what it counts.
 * @param {number | null | undefined} value
 * @param {string} [target]
 * @param {Tone} [tone]
 */
export function tally(value, target, tone) {
  if (!value) return html`<span class="muted">${count(value)}</span>`;
  return target ? html`<a class=${tone} href=${target}>${count(value)}</a>` : count(value);
}

/** @param {readonly string[] | undefined} names */
export function tags(names) {
  return names?.length ? names.map((name) => html`<span class="tag">${name}</span>`) : null;
}

/**
 * Preformatted text that can be scrolled with the keyboard and copied. A large one is cut short.
 * @param {string} label
 * @param {string} text
 */
export function codeBlock(label, text) {
  const copy = () =>
    navigator.clipboard.writeText(text).then(
      () => toast("Copied."),
      () => toast("The browser did not allow copying.", "bad"),
    );
  const rest = `… (${count(text.length)} characters in all)`;
  const shown = text.length > LARGE_CHARACTERS ? text.slice(0, LARGE_CHARACTERS / 10) + rest : text;
  return html`<div class="code">
    <pre tabindex="0" role="group" aria-label=${label}>${shown}</pre>
    ${navigator.clipboard && html`<button type="button" aria-label="Copy ${label}" onClick=${copy}>Copy</button>`}
  </div>`;
}

/**
 * @param {string} label
 * @param {unknown} value
 */
export function jsonBlock(label, value) {
  return value == null ? html`<p class="muted">None</p>` : codeBlock(label, showJson(value, 2));
}
