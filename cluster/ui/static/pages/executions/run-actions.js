/** Cancels, hurries or reschedules one execution. Its schedule and other runs stay as they are. */

import { actionButton, caveat, dialogButton, formDialog } from "../../components/actions.js";
import { field } from "../../components/forms.js";
import { get, ifMatch, path, send } from "../../lib/api.js";
import { html } from "../../lib/html.js";
import { href, replacePage } from "../../lib/router.js";
import { can, canEdit } from "../../lib/session.js";
import { dateTime, fromInput, now, toInput, toMs, zoneName } from "../../lib/time.js";
import { seenJob } from "../schedules/seen.js";

/** The cluster does not know how a worker runs a task, so this covers each way. */
export const HOW_TASKS_STOP = html`An async task stops at once, and a task's own process is killed.${" "}
  A plain function runs in a thread, which cannot be stopped: it goes on, and may still succeed, until${" "}
  it returns or its process ends. <code>timeball worker</code> replaces that process after a grace period,${" "}
  but a worker inside your own program needs a restart. Until then, the run counts as running.`;

/**
 * Whether it is a run that its schedule has only planned. The schedule's page can skip that.
 * @param {Api.ExecutionView} execution
 */
export function isUpcoming({ origin, state, due, attempts }) {
  return Boolean(origin) && state === "scheduled" && !due && !attempts.length;
}

/** @param {Api.ExecutionView} execution */
function isWaiting({ state }) {
  return state === "scheduled" || state === "retry";
}

/** @param {Api.ExecutionView} execution */
export function cancelRunButton(execution) {
  const id = execution.execution_id;
  async function submit() {
    /** @type {Api.ExecutionCancelResult} */
    const { status, cleans_up } = await send("POST", path`v1/executions/${id}/cancel`);
    if (status === "cancelled") return "Cancelled this run.";
    return cleans_up ? "It cleans up first." : "It was asked to stop.";
  }
  const content = [
    html`<p>The schedule and its other runs go on. This cannot be undone.</p>`,
    !isWaiting(execution) && html`<p>${HOW_TASKS_STOP}</p>`,
  ];
  return dialogButton("Cancel this run", "", () =>
    formDialog(
      { title: `Cancel run ${id}?`, confirm: "Cancel run", danger: true, submit },
      content,
    ),
  );
}

/** @param {Api.ExecutionView} execution */
export function runNowButton(execution) {
  const { execution_id: id, queue, due, paused, attempts, waiting_for: waits } = execution;
  const isDelayed = isWaiting(execution) && !due && !waits?.some(({ kind }) => kind !== "snooze");
  const isAllowed = !attempts.length || can("operate", queue);
  if (!isDelayed || paused || !isAllowed) return null;
  return actionButton("Run now", "", async () => {
    /** @type {Api.ExecutionDue} */
    const { execution_id: newId, status } = await send("POST", path`v1/executions/${id}/run-now`);
    replacePage(href("executions", newId));
    return status === "changed" ? "It is due now." : caveat("It was due already.");
  });
}

/**
 * @param {Api.ExecutionView} execution
 * @param {Api.JobView} job
 */
export function rescheduleButton(execution, job) {
  const { origin, attempts } = execution;
  if (origin || attempts.length || !isWaiting(execution) || !canEdit(job)) return null;
  return dialogButton("Reschedule", "", () => rescheduleDialog(job, execution));
}

/**
 * @param {Api.JobView} job
 * @param {Api.ExecutionView} execution
 * @returns {import("../../lib/html.js").View}
 */
function rescheduleDialog(job, execution) {
  const { due_at, nominal_at, waiting_for } = execution;
  /** @param {Record<string, string>} values */
  async function submit(values) {
    const time = fromInput(values.time);
    if (job.expires_at && toMs(time) >= toMs(job.expires_at))
      throw new Error(`It expires at ${dateTime(job.expires_at)}: choose an earlier time.`);
    // An expiry counts from the new time, so a time in the past could end the job.
    const schedule = toMs(time) > now() ? { type: "at", time } : { type: "after", delay_ms: 0 };
    await send("PATCH", path`v1/jobs/${job.job_id}`, { schedule }, ifMatch(job.version));
    /** @type {Api.ExecutionList} */
    const { executions } = await get("v1/executions", { job: job.job_id, consistency: "strong" });
    if (executions.length) replacePage(href("executions", executions[0].execution_id));
    return "Rescheduled.";
  }
  const attributes = { type: "datetime-local", step: 1, required: true };
  const seen = seenJob(job, (current) => rescheduleDialog(current, execution));
  const time = toInput(waiting_for ? nominal_at : due_at);
  return formDialog(
    { title: `Reschedule job ${job.job_id}`, confirm: "Reschedule job", submit, seen },
    field(`New time (${zoneName()})`, "time", time, attributes),
  );
}
