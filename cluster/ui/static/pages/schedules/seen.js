/** What a dialog has shown of a job, so that a conflict can say what has changed. */

import { factsOf } from "../../components/conflicts.js";
import { getCurrent, path } from "../../lib/api.js";
import { dateTime } from "../../lib/time.js";
import { maskedArguments } from "../tasks/arguments.js";

/** @import {View} from "../../lib/html.js" */

/**
 * A dialog's `seen` for a job.
 * @param {Api.JobView} job
 * @param {(job: Api.JobView) => View | Promise<View>} dialog
 * @returns {import("../../components/actions.js").Seen}
 */
export function seenJob(job, dialog) {
  const { timetable, priority, timeout_ms, retry, tags } = job;
  const pause = timetable?.paused;
  const facts = factsOf({
    ...(job.exact_schedule ?? job.schedule),
    arguments: maskedArguments(job.payload),
    priority,
    timeout_ms,
    retry,
    tags,
    paused_since: pause && dateTime(pause.since_at),
    reason: pause?.reason,
    paused_until: timetable?.resumes_at && dateTime(timetable.resumes_at),
  });
  return { facts, again: () => getCurrent(path`v1/jobs/${job.job_id}`).then(dialog) };
}
