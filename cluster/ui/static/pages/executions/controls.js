/** Cancels an execution's job, or runs it again. */

import { actionButton, dialogButton, formDialog } from "../../components/actions.js";
import { path, send } from "../../lib/api.js";
import { html } from "../../lib/html.js";
import { href } from "../../lib/router.js";
import { can } from "../../lib/session.js";
import { trigger } from "../schedules/controls.js";
import { rerunDialog } from "../tasks/rerun.js";

/** @type {Record<string, string>} */
const NOT_REPLAYED = {
  expired: "its expiry time has passed",
  not_dead: "it is no longer dead, or its job was cancelled",
  unknown: "it no longer exists",
  key_taken: "another job now has its idempotency key",
};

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
  /** @type {(() => Promise<string>) | undefined} */
  let repeat;
  if (state === "dead" && can("admin")) repeat = () => replay(id);
  else if (can("submit") && job?.timetable && job.state === "active") repeat = () => trigger(job);
  const copyable = can("submit") && job && !job.step_count;
  return [
    repeat && actionButton("Run again", "", repeat),
    copyable && dialogButton(repeat ? "Edit and run" : "Run again", "", () => rerunDialog(job)),
  ];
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
