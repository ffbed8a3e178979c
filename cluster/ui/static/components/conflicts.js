/** What a dialog carries over a conflict: the facts that it showed, and the user's input. */

import { html } from "../lib/html.js";
import { notice } from "./layout.js";

/** @typedef {Record<string, string | number | null | undefined>} Facts Values by their labels. */
/** @typedef {{name: string, value: string, checked: boolean}} Input */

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
  const shown = (/** @type {Facts[string]} */ value) => String(value ?? "") || "none";
  const labels = Object.keys({ ...before, ...after });
  const changed = labels.filter((label) => shown(before[label]) !== shown(after[label]));
  return notice(
    "bad",
    html`<strong>This has changed meanwhile, so nothing was done.</strong>
      <ul class="changes">
        ${changed.map((label) => html`<li>${label}: was <b>${shown(before[label])}</b>, is now <b>${shown(after[label])}</b></li>`)}
      </ul>
      Your input is kept. Confirm again if you still want it.`,
  );
}
