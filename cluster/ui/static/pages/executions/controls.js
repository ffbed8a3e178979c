/** The buttons on an execution's page, and the dialogs that retry, continue or cancel its job. */

import { actionButton, caveat, dialogButton, formDialog } from "../../components/actions.js";
import { checkbox, field } from "../../components/forms.js";
import { ifMatch, path, send } from "../../lib/api.js";
import { html } from "../../lib/html.js";
import { href, navigate } from "../../lib/router.js";
import { can, canSteer } from "../../lib/session.js";
import { eraseExecutionButton } from "../bulk/erase.js";
import { DISCARD_EFFECT } from "../bulk/reports.js";
import { isPutByTask, OWNER_TAG, trigger } from "../schedules/controls.js";
import { rerunDialog } from "../tasks/rerun.js";
import { checkVersion, moveDialog } from "../versions.js";
import { askDialog, sendDialog } from "./messages.js";
import { cancelRunButton, isUpcoming, rescheduleButton, runNowButton } from "./run-actions.js";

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
      !finished_at && !execution.cancel_requested && canSteer(queue) && cancelRunButton(execution),
    ];
  }
  if (isUpcoming(execution)) {
    return html`<a class="button" href=${href("schedules", execution.job_id)}>Open schedule</a>`;
  }
  if (!finished_at) {
    const possible = canSteer(queue) && job && !execution.cancel_requested;
    const version = execution.pinned_to;
    const waits = execution.waiting_for ?? [];
    const sleeps = waits.filter(({ kind, limits }) => kind === "sleep" && !limits);
    const durable = waits.length > 0 || stored > 0 || Boolean(execution.unread_messages);
    return [
      can("submit", queue) &&
        durable &&
        dialogButton("Send message", "", () => sendDialog(id, waits)),
      can("submit", queue) && durable && dialogButton("Ask", "", () => askDialog(id, waits)),
      sleeps.length > 0 && endSleepButton(execution, sleeps),
      possible && runNowButton(execution),
      possible && rescheduleButton(execution, job),
      possible && pauseButton(execution),
      can("admin", queue) &&
        version &&
        dialogButton("Move to version", "", () => moveDialog(version, { execution_id: id })),
      possible &&
        (job.timetable
          ? cancelRunButton(execution)
          : dialogButton("Cancel", "", () => cancelDialog(job))),
      canSteer(queue) &&
        job &&
        execution.cleanup_until_at &&
        dialogButton("Skip clean-up", "", () => skipCleanupDialog(id, job)),
    ];
  }
  const triggerable = can("submit", queue) && job?.timetable && job.state === "active";
  const copyable = can("submit", queue) && job && !job.step_count;
  return [
    state === "dead" && can("operate", queue) && actionButton("Retry", "", () => replay(id)),
    triggerable && actionButton("Trigger schedule", "", () => trigger(job)),
    copyable && dialogButton("Rerun", "", () => rerunDialog(job, id)),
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
 * @param {object} [options]
 */
async function replay(id, options) {
  const body = { execution_ids: [id], ...options };
  /** @type {Api.ReplayAnswers} */
  const { results } = await send("POST", "v1/dead/replay", body);
  const { status, refusal } = results[0];
  if (status !== "replayed")
    throw new Error(`Cannot retry it: ${refusal || NOT_REPLAYED[status] || status}.`);
  return "It will run again.";
}

/**
 * @param {string} id
 * @param {string} name
 */
export function replayFromDialog(id, name, shown = name) {
  /** @param {Record<string, string>} values */
  const submit = (values) => replay(id, rewindTo(name, values));
  return formDialog(
    {
      title: `Retry from checkpoint ${shown}?`,
      confirm: "Discard and retry",
      danger: true,
      submit,
    },
    html`<p>${DISCARD_EFFECT}</p>${messageChoice()}`,
  );
}

function messageChoice() {
  return [
    checkbox("Drop the messages that those steps have received", "drop_messages"),
    checkbox("Deliver those messages again", "keep_messages"),
  ];
}

/**
 * @param {string | undefined} checkpoint
 * @param {Record<string, string>} values
 */
function rewindTo(checkpoint, values) {
  return {
    from_checkpoint: checkpoint,
    drop_messages: values.drop_messages ? true : undefined,
    keep_messages: values.keep_messages ? true : undefined,
  };
}

/**
 * @param {Api.ExecutionView} execution
 * @param {string} [name] Without it, the new job goes on from the end.
 */
export function continueDialog({ execution_id: id, pinned_to }, name, shown = name) {
  /** @param {Record<string, string>} values */
  async function submit(values) {
    if (values.version) await checkVersion(values, values.version);
    const body = { ...rewindTo(name, values), version: values.version };
    /** @type {Api.JobCreated} */
    const created = await send("POST", path`v1/executions/${id}/continue`, body);
    navigate(href("executions", created.execution_id));
    return "Submitted a new job.";
  }
  const title = name ? `Continue from checkpoint ${shown}?` : "Continue as a new job?";
  return formDialog({ title, confirm: "Submit job", submit }, [
    html`<p>
      This submits a new job with ${name ? "the checkpoints before that one" : "these checkpoints"},
      except those of a clean-up. The other steps run again. This execution stays as it is.
    </p>`,
    name && messageChoice(),
    pinned_to && field("Version", "version", pinned_to, { required: true }),
  ]);
}

/**
 * @param {Api.ExecutionView} execution
 * @param {Pick<Api.Wait, "name" | "since_at">[]} sleeps Only these end, and none that begins later.
 */
export function endSleepButton({ execution_id: id, queue }, sleeps, subject = "") {
  function dialog() {
    const left = new Set(sleeps);
    async function submit() {
      for (const sleep of left) {
        const target = path`v1/executions/${id}/end-sleep`;
        await send("POST", target, { name: sleep.name }, ifMatch(sleep.since_at));
        left.delete(sleep);
      }
      return sleeps.length > 1 ? "Ended the sleeps." : "Ended the sleep.";
    }
    const title = `End sleep ${sleeps.map((one) => one.name).join(", ")} now?`;
    const content = html`<p>The task continues as if the time had passed. This cannot be undone.</p>`;
    return formDialog({ title, confirm: "End now", submit }, content);
  }
  return can("operate", queue) && dialogButton("End sleep", subject, dialog);
}

/** @param {Api.ExecutionView} execution */
function pauseButton({ execution_id: id, paused }) {
  return actionButton(paused ? "Resume" : "Pause", "", async () => {
    /** @type {Api.PauseChanged} */
    const { status } = await send("POST", path`v1/executions/${id}/${paused ? "resume" : "pause"}`);
    if (status === "finished") return caveat("It had already ended.");
    if (status === "unchanged") return caveat(`It was already ${paused ? "resumed" : "paused"}.`);
    return paused ? "Resumed." : "Paused.";
  });
}

/**
 * @param {string} id
 * @param {Api.JobView} job
 */
function skipCleanupDialog(id, { job_id, timetable }) {
  async function submit() {
    const target = timetable ? path`v1/executions/${id}/cancel` : path`v1/jobs/${job_id}/cancel`;
    const { status } = await send("POST", target, { force: true });
    return status === "finished" ? caveat("It had already ended.") : "Skipped the clean-up.";
  }
  return formDialog(
    { title: `Skip the clean-up of ${id}?`, confirm: "Skip", danger: true, submit },
    html`<p>What it and its children have not undone yet will stay. This cannot be undone.</p>`,
  );
}

/** @param {string} id */
function cancelChildrenDialog(id) {
  async function submit() {
    /** @type {Api.JobCancelled} */
    const { children = 0 } = await send("POST", path`v1/jobs/${id}/cancel`, { children: true });
    return children ? `Children cancelled: ${children}.` : caveat("It has no unfinished children.");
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
    return { cancelled: "Cancelled.", requested, finished: caveat("It had already finished.") }[
      status
    ];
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
