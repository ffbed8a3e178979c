/** What a suspended execution waits for. */

import { ago, link, timestamp } from "../../components/values.js";
import { html } from "../../lib/html.js";

/**
 * The state to show. The API calls a suspended, paused or parked execution "scheduled".
 * @template {string | null | undefined} State
 * @param {{state?: State, waiting_for?: readonly Api.Wait[] | null, paused?: object | null, parked?: object | null}} execution
 */
export function shownState({ state, waiting_for, paused, parked }) {
  if (paused && (waiting_for || state === "scheduled" || state === "retry")) return "paused";
  if (parked && (state === "scheduled" || state === "retry")) return "parked";
  return waiting_for ? "suspended" : /** @type {State} */ (state);
}

/**
 * When an unfinished execution is due; null if it waits without a deadline.
 * @param {Api.ExecutionView} execution
 */
export function dueAt({ waiting_for, due_at }) {
  return waiting_for && !waiting_for[0]?.until_at ? null : due_at;
}

/** @param {Api.Wait} wait */
function waitText({ kind, name, message, limits, title }) {
  if (title) return title;
  if (limits) return `the limits of “${name}”`;
  if (kind === "snooze") return "its snooze";
  return kind === "receive" ? `message “${message}”` : `${kind} “${name}”`;
}

/**
 * One line for a list.
 * @param {readonly Api.Wait[]} waits
 */
export function waitSummary(waits) {
  return `Waits for ${waits.slice(0, 1).map(waitText)}${waits.length > 1 ? " and more" : ""}`;
}

/** @param {Api.Parked} parked */
export function parkedSummary({ stored, new: made, message }) {
  return stored && made ? `${made} in place of ${stored}` : message;
}

/** @param {readonly Api.Wait[]} waits */
export function waitList(waits) {
  const item = (/** @type {Api.Wait} */ wait) =>
    html`<li>
      ${waitText(wait)}${wait.child_id && [" (", link("executions", wait.child_id), ")"]}
      ${wait.until_at ? [" until ", timestamp(wait.until_at), " (", ago(wait.until_at), ")"] : ", with no deadline"}
    </li>`;
  return html`<strong>Suspended.</strong> It holds no worker, and waits for${waits.length > 1 && " any of"}:
    <ul class="waits">${waits.map(item)}</ul>`;
}
