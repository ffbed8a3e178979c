/** Cancels an execution's job, or runs it again. */

import { actionButton, dialogButton, formDialog } from "../../components/actions.js";
import { getVerbatim, path, send } from "../../lib/api.js";
import { html } from "../../lib/html.js";
import { href, navigate } from "../../lib/router.js";
import { can } from "../../lib/session.js";
import { trigger } from "../schedules/controls.js";

/** @type {Record<string, string>} */
const NOT_REPLAYED = {
  expired: "its expiry time has passed",
  not_dead: "it is no longer dead, or its job was cancelled",
  unknown: "it no longer exists",
  key_taken: "another job now has its idempotency key",
};
/** What a copy of a job keeps. Its time, expiry and idempotency key belong to the first run. */
const COPIED = [
  ...["queue", "task", "payload", "priority", "partition_key", "concurrency_key"],
  ...["retry", "timeout_ms", "requires", "tags"],
];

/**
 * @param {Api.ExecutionView} execution
 * @param {Api.JobView | undefined} job
 */
export function executionControls(execution, job) {
  const { execution_id: id, state, finished_at, workflow_id } = execution;
  if (workflow_id && (finished_at || !execution.step)) {
    return html`<a class="button" href=${href("workflows", workflow_id)}>Open workflow</a>`;
  }
  if (!finished_at) {
    const possible = can("submit") && job && !execution.cancel_requested;
    return (
      possible &&
      dialogButton(job.timetable ? "Cancel schedule" : "Cancel", "", () => cancelDialog(job))
    );
  }
  if (state === "dead" && can("admin")) return actionButton("Run again", "", () => replay(id));
  if (!can("submit") || !job) return null;
  if (!job.timetable) return dialogButton("Run again", "", () => copyDialog(job));
  return job.state === "active" && actionButton("Run again", "", () => trigger(job));
}

/** @param {string} id */
async function replay(id) {
  /** @type {Api.ReplayAnswers} */
  const { results } = await send("POST", "v1/dead/replay", { execution_ids: [id] });
  const { status, refusal } = results[0];
  if (status !== "replayed")
    throw new Error(`Cannot run it again: ${refusal || NOT_REPLAYED[status] || status}.`);
  return "It will run again.";
}

/** @param {Api.JobView} job */
export function cancelDialog({ job_id: id, timetable }) {
  async function submit() {
    /** @type {Api.JobCancelled} */
    const { status } = await send("POST", path`v1/jobs/${id}/cancel`);
    const requested = "Its worker was asked to stop.";
    return { cancelled: "Cancelled.", requested, finished: "It had already finished." }[status];
  }
  const what = timetable ? `schedule ${timetable.name ?? id}` : `job ${id}`;
  return formDialog(
    {
      title: `Cancel ${what}?`,
      confirm: timetable ? "Cancel schedule" : "Cancel job",
      danger: true,
      submit,
    },
    html`<p>
      ${timetable && "This ends the whole schedule, with all future runs. To stop it for a while, pause it. "}
      A worker that is running it will be asked to stop. This cannot be undone.
    </p>`,
  );
}

/** @param {Api.JobView} job */
function copyDialog({ job_id: id, queue }) {
  // With this key, trying again after a lost response creates no second copy.
  const key = `run-again-${id}-${crypto.getRandomValues(new Uint32Array(2)).join("-")}`;
  async function submit() {
    const original = await getVerbatim(path`v1/jobs/${id}`);
    const copy = Object.fromEntries(COPIED.map((name) => [name, original[name] || undefined]));
    /** @type {Api.JobCreated} */
    const created = await send("POST", "v1/jobs", {
      ...copy,
      payload: original.payload,
      idempotency_key: key,
    });
    navigate(href("executions", created.execution_id));
    return "Submitted a new job.";
  }
  return formDialog(
    { title: "Run this job again?", confirm: "Submit job", submit },
    html`<p>This submits a new job to queue ${queue}, with the same payload and options.</p>
      <p class="muted">Binary values and timestamps in the payload are sent as the text that this page shows.</p>`,
  );
}
