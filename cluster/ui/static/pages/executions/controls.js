/** Pauses an execution, cancels its job, runs it again, sends it a message or ends its sleep. */

import { actionButton, dialogButton, formDialog } from "../../components/actions.js";
import { field } from "../../components/forms.js";
import { path, send, sendingOnce } from "../../lib/api.js";
import { html } from "../../lib/html.js";
import { href, navigate } from "../../lib/router.js";
import { can, canSteer } from "../../lib/session.js";
import { eraseExecutionButton } from "../bulk/erase.js";
import { isPutByTask, OWNER_TAG, trigger } from "../schedules/controls.js";
import { rerunDialog } from "../tasks/rerun.js";
import { moveDialog } from "../versions.js";
import { askDialog, sendDialog } from "./messages.js";

/** @type {Record<Exclude<Api.Replayed["status"], "replayed">, string>} */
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
  const { execution_id: id, state, finished_at, workflow_id, queue } = execution;
  const stored = (execution.checkpoints ?? 0) + (execution.internal_records ?? 0);
  if (workflow_id && (finished_at || !execution.step)) {
    return [
      html`<a class="button" href=${href("workflows", workflow_id)}>Open workflow</a>`,
      finished_at && eraseExecutionButton(execution),
    ];
  }
  if (!finished_at) {
    const possible = canSteer(queue) && job && !execution.cancel_requested;
    const version = execution.pinned_to;
    const waits = execution.waiting_for ?? [];
    const durable = waits.length > 0 || stored > 0 || Boolean(execution.unread_messages);
    return [
      can("submit", queue) &&
        durable &&
        dialogButton("Send message", "", () => sendDialog(id, waits)),
      can("submit", queue) && durable && dialogButton("Ask", "", () => askDialog(id, waits)),
      waits.some(({ kind, limits }) => (kind === "sleep" && !limits) || kind === "snooze") &&
        endSleepButton(execution),
      possible && pauseButton(execution),
      can("admin", queue) &&
        version &&
        dialogButton("Move to version", "", () => moveDialog(version, { execution_id: id })),
      possible &&
        dialogButton(job.timetable ? "Cancel schedule" : "Cancel", "", () => cancelDialog(job)),
      canSteer(queue) &&
        job?.state === "cancelled" &&
        execution.cleanup_until_at &&
        dialogButton("Skip clean-up", "", () => skipCleanupDialog(job.job_id)),
    ];
  }
  /** @type {(() => Promise<string>) | undefined} */
  let repeat;
  if (state === "dead" && can("operate", queue)) repeat = () => replay(id);
  else if (can("submit", queue) && job?.timetable && job.state === "active")
    repeat = () => trigger(job);
  const resumes = state === "dead" && can("operate", queue) && stored > 0;
  const copyable = can("submit", queue) && job && !job.step_count;
  return [
    repeat && actionButton(resumes ? "Resume" : "Run again", "", repeat),
    copyable && dialogButton(repeat ? "Edit and run" : "Run again", "", () => rerunDialog(job)),
    canSteer(queue) &&
      job &&
      !job.step_count &&
      stored > 0 &&
      dialogButton("Continue", "", () => continueDialog(execution)),
    canSteer(queue) &&
      state === "dead" &&
      stored > 0 &&
      !job?.timetable &&
      dialogButton("Cancel children", "", () => cancelChildrenDialog(execution.job_id)),
    eraseExecutionButton(execution),
  ];
}

/**
 * @param {string} id
 * @param {string} [checkpoint]
 */
async function replay(id, checkpoint) {
  const body = { execution_ids: [id], from_checkpoint: checkpoint };
  /** @type {Api.ReplayAnswers} */
  const { results, warnings = [] } = await send("POST", "v1/dead/replay", body);
  const { status, refusal } = results[0];
  if (status !== "replayed")
    throw new Error(`Cannot run it again: ${refusal || NOT_REPLAYED[status] || status}.`);
  return ["It will run again.", ...warnings].join(" ");
}

/**
 * @param {string} id
 * @param {string} name
 */
export function replayFromDialog(id, name, shown = name) {
  const submit = () => replay(id, name);
  return formDialog(
    { title: `Replay from checkpoint ${shown}?`, confirm: "Replay", danger: true, submit },
    html`<p>
      This discards that checkpoint and all later ones. Their steps run again, with new idempotency
      keys, and their messages become unread. It cannot be undone.
    </p>`,
  );
}

/**
 * @param {Api.ExecutionView} execution
 * @param {string} [name] Without it, the new job goes on from the end.
 */
export function continueDialog({ execution_id: id, pinned_to }, name, shown = name) {
  const sendOnce = sendingOnce();
  /** @param {Record<string, string>} values */
  async function submit({ version }) {
    const body = { from_checkpoint: name, version };
    /** @type {Api.JobCreated} */
    const created = await sendOnce("POST", path`v1/executions/${id}/continue`, body);
    navigate(href("executions", created.execution_id));
    return ["Submitted a new job.", ...(created.warnings ?? [])].join(" ");
  }
  const title = name ? `Continue from checkpoint ${shown}?` : "Continue as a new job?";
  return formDialog({ title, confirm: "Submit job", submit }, [
    html`<p>
      This submits a new job with ${name ? "the checkpoints before that one" : "these checkpoints"},
      except those of a clean-up. The other steps run again. This execution stays as it is.
    </p>`,
    pinned_to && field("Version", "version", pinned_to, { required: true }),
  ]);
}

/**
 * @param {Api.ExecutionView} execution
 * @param {string} [name] Without it, all sleeps end.
 */
export function endSleepButton({ execution_id: id, queue }, name) {
  async function submit() {
    await send("POST", path`v1/executions/${id}/end-sleep`, { name });
    return "Ended the sleep.";
  }
  const title = name ? `End sleep ${name} now?` : "End every sleep of this execution now?";
  const content = html`<p>The task continues as if the time had passed. This cannot be undone.</p>`;
  return (
    can("operate", queue) &&
    dialogButton("End sleep", name ?? "", () =>
      formDialog({ title, confirm: "End now", submit }, content),
    )
  );
}

/** @param {Api.ExecutionView} execution */
function pauseButton({ execution_id: id, paused }) {
  return actionButton(paused ? "Resume" : "Pause", "", async () => {
    /** @type {Api.PauseChanged} */
    const { status } = await send("POST", path`v1/executions/${id}/${paused ? "resume" : "pause"}`);
    if (status === "finished") return "It had already ended.";
    return paused ? "Resumed." : "Paused.";
  });
}

/** @param {string} id */
function skipCleanupDialog(id) {
  async function submit() {
    await send("POST", path`v1/jobs/${id}/cancel`, { force: true });
    return "Skipped the clean-up.";
  }
  return formDialog(
    { title: `Skip the clean-up of job ${id}?`, confirm: "Skip", danger: true, submit },
    html`<p>What it and its children have not undone yet will stay. This cannot be undone.</p>`,
  );
}

/** @param {string} id */
function cancelChildrenDialog(id) {
  async function submit() {
    /** @type {Api.JobCancelled} */
    const { children = 0 } = await send("POST", path`v1/jobs/${id}/cancel`, { children: true });
    return children ? `Children cancelled: ${children}.` : "It has no unfinished children.";
  }
  return formDialog(
    {
      title: `Cancel the children of job ${id}?`,
      confirm: "Cancel children",
      danger: true,
      submit,
    },
    html`<p>Its unfinished children go on although it is dead. This cannot be undone.</p>`,
  );
}

/** @param {Api.JobView} job */
export function cancelDialog({ job_id: id, timetable, tags }) {
  async function submit() {
    /** @type {Api.JobCancelled} */
    const { status, cleans_up } = await send("POST", path`v1/jobs/${id}/cancel`);
    const requested = cleans_up ? "It cleans up first." : "Its worker was asked to stop.";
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
      ${timetable && tags?.some((tag) => tag.startsWith(OWNER_TAG)) && !isPutByTask(tags) && "Code or a file declares it, so a deploy can start it again. "}
      A worker that is running it will be asked to stop. This cannot be undone.
    </p>`,
  );
}
