/** Why a run is parked, and the dialogs that let it go on or retry it. */

import { dialogButton, formDialog } from "../../components/actions.js";
import { choice } from "../../components/forms.js";
import { Card, facts } from "../../components/layout.js";
import { ago, timestamp } from "../../components/values.js";
import { path, send } from "../../lib/api.js";
import { html } from "../../lib/html.js";
import { can } from "../../lib/session.js";
import { DISCARD_EFFECT, GO_ON_EFFECT, MESSAGE_CHOICES, messageChoice } from "../bulk/reports.js";
import { goOnAlikeButton } from "../bulk/start.js";

/** @param {Api.Parked} parked */
function calls({ stored, new: made }) {
  return /** @type {[string, string][]} */ ([
    ["Stored call", stored],
    ["New call", made],
  ]);
}

/**
 * @param {Api.ExecutionView} execution
 * @param {Api.Parked} parked
 */
export function parkedCard(execution, parked) {
  const { execution_id: id, queue, task, state, due, due_at, cancel_requested } = execution;
  const { difference } = parked;
  const controls = can("operate", queue) &&
    difference && [
      dialogButton("Go on", "", () => goOnDialog(id, parked, cancel_requested)),
      goOnAlikeButton({ queue, task: task ?? "", state: "parked" }, difference),
    ];
  const nextTry = state === "scheduled" && !due ? ago(due_at) : "Now";
  return html`<${Card} title="Parked" aside=${controls}>
    <div class="body stack">
      <p>
        It has done nothing new. You can ${difference && "let it go on, "}retry it from a checkpoint
        below, or cancel it.
      </p>
      ${facts([
        ...calls(parked),
        ["Since", timestamp(parked.since_at)],
        ["Next try", execution.paused ? "After its pause" : nextTry],
        ["Difference", difference],
      ])}
      <p class="muted">${parked.message}</p>
    </div>
  <//>`;
}

/**
 * @param {string} id
 * @param {Api.Parked} parked
 * @param {boolean} isCancelled
 */
function goOnDialog(id, parked, isCancelled) {
  async function submit() {
    // A deploy may have changed the difference since the dialog was opened.
    await send("POST", path`v1/executions/${id}/go-on`, { difference: parked.difference });
    return "It goes on.";
  }
  const effect = isCancelled
    ? "It is cancelled, so it cleans up from this difference. What it did later is not cleaned up."
    : GO_ON_EFFECT;
  return formDialog(
    { title: "Let this run go on?", confirm: "Go on", danger: true, submit },
    html`${facts(calls(parked))}<p>${effect}</p>`,
  );
}

/**
 * @param {string} id
 * @param {string} name
 */
export function retryParkedDialog(id, name, shown = name) {
  /** @param {Record<string, string>} values */
  async function submit(values) {
    const body = { from_checkpoint: name, ...messageChoice(values.messages) };
    await send("POST", path`v1/executions/${id}/retry-parked`, body);
    return "It will run again.";
  }
  return formDialog(
    {
      title: `Retry from checkpoint ${shown}?`,
      confirm: "Discard and retry",
      danger: true,
      submit,
    },
    html`<p>${DISCARD_EFFECT}</p>${choice("Messages that they have received", "messages", "", MESSAGE_CHOICES)}`,
  );
}
