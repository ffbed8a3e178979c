/** What a dialog carries over a conflict: the facts that it showed, and the user's input. */

import { duration, words } from "../lib/format.js";
import { html } from "../lib/html.js";
import { toJson } from "../lib/json.js";
import { notice } from "./layout.js";

/** @typedef {Record<string, string | number | null | undefined>} Facts Values by their labels. */
/** @typedef {{name: string, value: string, checked: boolean}} Input */

/**
 * Turns settings such as `{interval_ms: 60000}` into `{Interval: "1 min"}`.
 * @param {object} settings
 * @returns {Facts}
 */
export function factsOf(settings) {
  const facts = Object.entries(settings).map(([name, value]) => {
    const label = words(name.replace(/_ms$/, ""));
    return [label[0].toUpperCase() + label.slice(1), textOf(name, value)];
  });
  return Object.fromEntries(facts);
}

/**
 * @param {string} name
 * @param {any} value
 */
function textOf(name, value) {
  if (value == null || value.length === 0) return null;
  if (name.endsWith("_ms")) return duration(value);
  if (typeof value === "boolean") return value ? "yes" : "no";
  return typeof value === "object" ? toJson(value) : String(value);
}

/**
 * An amount means nothing without its unit, so both count as one field.
 * @param {EventTarget | null} control
 */
export function fieldOf(control) {
  return /** @type {HTMLInputElement} */ (control).name.replace(/_unit$/, "");
}

/**
 * @param {HTMLFormElement} form
 * @param {Set<string>} fields
 * @returns {Input[]}
 */
export function inputOf(form, fields) {
  const controls = /** @type {HTMLInputElement[]} */ ([...form.elements]);
  return controls
    .filter((control) => fields.has(fieldOf(control)))
    .map(({ name, value, checked }) => ({ name, value, checked }));
}

/**
 * Enters values as the user did. The other fields keep what someone else has stored.
 * @param {HTMLFormElement} form
 * @param {Input[]} input
 */
export async function enter(form, input) {
  for (const { name, ...entered } of input) {
    const control = form.elements.namedItem(name);
    if (!(control instanceof Element)) continue;
    Object.assign(control, entered);
    control.dispatchEvent(new Event("input", { bubbles: true }));
    control.dispatchEvent(new Event("change", { bubbles: true }));
    await new Promise((resolve) => setTimeout(resolve)); // a choice may bring up further fields
  }
}

/**
 * @param {Facts} before
 * @param {Facts} after
 */
export function conflictNotice(before, after) {
  const shown = (/** @type {Facts[string]} */ value) =>
    String(value ?? "").replace(/(?<=^.{200}).+/s, "…") || "none";
  const labels = Object.keys({ ...before, ...after });
  const changed = labels.filter((label) => (before[label] ?? "") !== (after[label] ?? ""));
  return notice(
    "bad",
    html`<strong>This has changed meanwhile, so nothing was done.</strong>
      <ul class="changes">
        ${changed.map((label) => html`<li>${label}: was <b>${shown(before[label])}</b>, is now <b>${shown(after[label])}</b></li>`)}
      </ul>
      Your input is kept. Confirm again if you still want it.`,
  );
}
