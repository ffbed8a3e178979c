/** Bars: the progress that a running attempt has reported, and the use of memory. */

import { bytes, count } from "../lib/format.js";
import { html } from "../lib/html.js";
import { toJson } from "../lib/json.js";

/**
 * Reads a percentage, `{done, total}` or "3/10".
 * @param {any} value
 * @returns {{done: unknown, total: unknown, others?: object}}
 */
function amounts(value) {
  if (typeof value === "number") return { done: value, total: 100 };
  const found = typeof value === "string" && /^(\d+) ?\/ ?(\d+)$/.exec(value);
  if (found) return { done: Number(found[1]), total: Number(found[2]) };
  const { done, total, ...others } = value;
  return { done, total, others };
}

/**
 * A bar if the value tells how much is done, and otherwise its text.
 * @param {unknown} value
 */
export function reportedProgress(value) {
  if (value == null) return null;
  const { done, total, others = {} } = amounts(value);
  if (
    typeof done !== "number" ||
    typeof total !== "number" ||
    !(total > 0 && done >= 0 && done <= total)
  )
    return html`<span>${typeof value === "string" ? value : toJson(value)}</span>`;
  const label =
    typeof value === "number"
      ? `${Number(value.toFixed(1))}%`
      : `${count(done)} of ${count(total)}`;
  const rest = Object.keys(others).length > 0 && html`<span class="muted">${toJson(others)}</span>`;
  return html`<div class="progress">
    <div role="progressbar" aria-label="Progress" aria-valuenow=${done} aria-valuemax=${total} aria-valuetext=${label}>
      <i class="busy" style=${{ width: `${(100 * done) / total}%` }}></i>
    </div>
    ${label}${rest}
  </div>`;
}

/**
 * @param {number | null | undefined} used
 * @param {number | null | undefined} limit
 * @param {boolean} [low] Whether little is left.
 */
export function memoryUse(used, limit, low = false) {
  if (used == null) return null;
  if (!limit) return bytes(used);
  const percent = Math.floor((100 * used) / limit);
  const tone = percent >= 100 ? "bad" : low ? "warning" : "busy";
  return html`${bytes(used)} of ${bytes(limit)}
    <div class="progress">
      <div aria-hidden="true"><i class=${tone} style=${{ width: `${Math.min(percent, 100)}%` }}></i></div>
      ${percent}%
    </div>`;
}
