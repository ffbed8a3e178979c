/** Pauses, resumes, skips, triggers and backfills a schedule. */

import { actionButton, dialogButton, formDialog } from "../../components/actions.js";
import { choice, field } from "../../components/forms.js";
import { path, send } from "../../lib/api.js";
import { plural } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { can } from "../../lib/session.js";
import { DAY, dateTime, fromInput, now, toInput, zoneName } from "../../lib/time.js";

/** Begins the tag that names the file or module that manages a schedule. */
export const OWNER_TAG = "managed-by:";

/**
 * Whether a schedule comes from `put_schedule`, so that no deploy creates it or sets its times.
 * @param {Api.JobView["tags"]} tags
 */
export function isPutByTask(tags) {
  return Boolean(tags?.some((tag) => tag.startsWith(`${OWNER_TAG}task:`)));
}

/** @param {Api.JobView} job */
export function nameOf(job) {
  return job.timetable?.name ?? job.job_id;
}

/** @param {Api.JobView} job */
export function quickControls(job) {
  const subject = `schedule ${nameOf(job)}`;
  return [
    can("submit", job.queue) && actionButton("Run now", subject, () => trigger(job)),
    job.timetable?.paused || job.timetable?.parked
      ? dialogButton("Resume", subject, () => resumeDialog(job))
      : dialogButton("Pause", subject, () => pauseDialog(job)),
  ];
}

/** @param {Api.JobView} job */
export async function trigger(job) {
  /** @type {Api.JobTriggered} */
  const { status } = await send("POST", path`v1/jobs/${job.job_id}/trigger`);
  if (status === "skipped")
    throw new Error("Not started: a run is active, and the overlap policy allows only one.");
  return `Started a run of ${nameOf(job)}.`;
}

/** @param {Api.JobView} job */
function pauseDialog(job) {
  /** @param {Record<string, string>} values */
  async function submit({ reason, until }) {
    await send("POST", path`v1/jobs/${job.job_id}/pause`, {
      reason,
      until: until ? fromInput(until) : undefined,
    });
    return `Paused ${nameOf(job)}.`;
  }
  return formDialog(
    { title: `Pause schedule ${nameOf(job)}`, confirm: "Pause", submit },
    html`${field("Reason", "reason", "", {
      maxlength: 500,
      hint: "Optional. Shown as the reason why it did not run.",
    })}
    ${field("Until", "until", "", {
      type: "datetime-local",
      hint: `Optional. It resumes by itself at this time in ${zoneName()}.`,
    })}`,
  );
}

/** @param {Api.JobView} job */
export function skipDialog(job) {
  async function submit() {
    /** @type {Api.JobChanged} */
    const { next_fires } = await send("POST", path`v1/jobs/${job.job_id}/skip`);
    const next = next_fires.length ? ` The next is at ${dateTime(next_fires[0])}.` : "";
    return `Skipped a run of ${nameOf(job)}.${next}`;
  }
  const run = job.next_fires.length ? `run at ${dateTime(job.next_fires[0])}` : "next run";
  return formDialog(
    { title: `Skip the next run of ${nameOf(job)}`, confirm: "Skip", submit },
    html`<p>The ${run} will not take place. You cannot undo this.</p>`,
  );
}

/** @param {Api.JobView} job */
function resumeDialog(job) {
  /** @param {Record<string, string>} values */
  async function submit({ missed }) {
    await send("POST", path`v1/jobs/${job.job_id}/resume`, { missed });
    return `Resumed ${nameOf(job)}.`;
  }
  return formDialog(
    { title: `Resume schedule ${nameOf(job)}`, confirm: "Resume", submit },
    choice("Runs that fell within the pause", "missed", "skip", {
      skip: "Skip them",
      catch_up: "Apply the catch-up policy",
    }),
  );
}

/** @param {Api.JobView} job */
export function backfillDialog(job) {
  /** @param {Record<string, string>} values */
  async function submit({ start, until }) {
    const range = { start: fromInput(start), until: fromInput(until) };
    /** @type {Api.JobBackfilled} */
    const { created, existing, warnings } = await send(
      "POST",
      path`v1/jobs/${job.job_id}/backfill`,
      range,
    );
    const started = `Started ${plural(created.length, "run")}.${existing.length ? ` ${existing.length} already existed.` : ""}`;
    return [started, ...(warnings ?? [])].join(" ");
  }
  const attributes = { type: "datetime-local", step: 1, required: true };
  return formDialog(
    { title: `Backfill schedule ${nameOf(job)}`, confirm: "Backfill", submit },
    html`<p>This starts one run for each of the schedule's times in the range, including both ends. Times are in ${zoneName()}.</p>
      <div class="pair">
        ${field("From", "start", toInput(now() - DAY), attributes)}
        ${field("Until", "until", toInput(now()), attributes)}
      </div>`,
  );
}
