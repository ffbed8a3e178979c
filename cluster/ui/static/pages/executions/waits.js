/** The state of a waiting execution, and the list of its calls. */

import { ago, link, timestamp } from "../../components/values.js";
import { html } from "../../lib/html.js";

/** @param {Api.ExecutionView} execution */
export function shownState({ state, wait_state }) {
  return wait_state ?? state;
}

/**
 * When an unfinished execution is due; null if it waits without a deadline.
 * @param {Api.ExecutionView} execution
 */
export function dueAt({ waiting_for, due_at }) {
  return waiting_for && !waiting_for[0]?.until_at ? null : due_at;
}

/** @param {readonly Api.Wait[]} waits */
export function waitList(waits) {
  const item = (/** @type {Api.Wait} */ wait) =>
    html`<li>
      ${wait.text}${wait.child_id && [" (", link("executions", wait.child_id), ")"]}
      ${wait.until_at ? [" until ", timestamp(wait.until_at), " (", ago(wait.until_at), ")"] : ", with no deadline"}
    </li>`;
  return html`<strong>Suspended.</strong> It holds no worker, and waits for${waits.length > 1 && " any of"}:
    <ul class="waits">${waits.map(item)}</ul>`;
}
