/** What a dialog has shown of a job, so that a conflict can say what has changed. */

import { factsOf, Secret } from "../../components/conflicts.js";
import { getCurrent, path } from "../../lib/api.js";
import { singleDays } from "../../lib/days.js";
import { dateTime } from "../../lib/time.js";
import { maskedArguments, sensitiveNames } from "../tasks/arguments.js";
import { exclusionsOf } from "./exclusions.js";

/** @import {View} from "../../lib/html.js" */

/** @param {any} schedule */
function scheduleFacts(schedule) {
  const { zone, days, windows, others } = exclusionsOf(schedule);
  return factsOf({
    ...schedule,
    time_zone: zone,
    excluded_days: singleDays(days),
    excluded_times: windows,
    exclude: others,
  });
}

/** @param {Api.JobView} job */
function secretFacts({ payload, version, sensitive_digests: digests }) {
  // A job from a list has no digests. A name with a $ stands for a key, and not for an argument.
  const names = digests
    ? Object.keys(digests)
    : sensitiveNames(payload).filter((name) => name[0] !== "$");
  return Object.fromEntries(
    names.map((name) => [`Sensitive argument ${name}`, new Secret(version, digests?.[name])]),
  );
}

/**
 * A dialog's `seen` for a job.
 * @param {Api.JobView} job
 * @param {(job: Api.JobView) => View | Promise<View>} dialog
 * @returns {import("../../components/actions.js").Seen}
 */
export function seenJob(job, dialog) {
  const { timetable, task, tenant, priority, timeout_ms, retry, tags, requires, limits } = job;
  const { expires_at, expires_after_ms, deadline_ms, cleanup_timeout_ms } = job;
  const pause = timetable?.paused;
  const facts = {
    ...scheduleFacts(job.exact_schedule ?? job.schedule ?? {}),
    Arguments: maskedArguments(job.payload),
    ...secretFacts(job),
    ...factsOf({ task, tenant, priority, timeout_ms, retry, tags, requires, limits }),
    ...factsOf({ expires_at, expires_after_ms, deadline_ms, cleanup_timeout_ms }),
    "Paused since": pause && dateTime(pause.since_at),
    Reason: pause?.reason,
    "Paused until": timetable?.resumes_at && dateTime(timetable.resumes_at),
  };
  return { facts, again: () => getCurrent(path`v1/jobs/${job.job_id}`).then(dialog) };
}
