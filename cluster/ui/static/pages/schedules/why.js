/** Answers "why did it not run at 03:00?" for one schedule. */

import { field, formValues } from "../../components/forms.js";
import { Card, loaded, notice } from "../../components/layout.js";
import { link } from "../../components/values.js";
import { ApiError, get, path } from "../../lib/api.js";
import { duration } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePoll } from "../../lib/polling.js";
import { hrefWith, navigate } from "../../lib/router.js";
import { dateTime, fromInput, MINUTE, now, toInput, toMs, zoneName } from "../../lib/time.js";
import { errorText } from "../executions/results.js";
import { getWaitReason } from "../queues/waiting.js";
import { explanation, stateOf } from "./outcomes.js";
import { preview } from "./preview.js";

/** @typedef {{tone: "good" | "info" | "warning" | "bad", text: string, execution?: string}} Answer */

/**
 * Explains what happened in the minute that starts at `atMs`.
 * @param {Api.JobView} job
 * @param {number} atMs
 * @returns {Promise<Answer>}
 */
async function answer(job, atMs) {
  if (atMs > now()) return { tone: "info", text: "That time has not come yet." };
  /** @type {Api.JobExplained} */
  const { past, timetable, description } = await get(path`v1/jobs/${job.job_id}/explain`, {
    before: atMs + MINUTE,
    limit: 100,
    fires: 0,
  });
  const within = past.filter(
    (one) => toMs(one.last_at) >= atMs && toMs(one.first_at) < atMs + MINUTE,
  );
  const outcome = within.findLast((one) => one.fate !== "triggered");
  if (outcome?.execution_id && outcome.state !== "skipped")
    return answerFromRun(outcome.execution_id);
  if (outcome?.fate === "fired")
    return { tone: "info", text: "It fired, but the record of that run is no longer kept." };
  if (outcome) {
    const { count, first_at, last_at } = outcome;
    const subject =
      count > 1 ? `Every run from ${dateTime(first_at)} to ${dateTime(last_at)}` : "It";
    return { tone: "warning", text: `${subject} was ${stateOf(outcome)}. ${explanation(outcome)}` };
  }
  if (atMs + MINUTE <= toMs(job.created_at)) {
    return { tone: "info", text: `The schedule did not exist until ${dateTime(job.created_at)}.` };
  }
  const { paused, parked, planned_at, resumes_at } = timetable;
  const isOver = resumes_at && toMs(resumes_at) <= atMs;
  if (paused && !isOver && toMs(paused.since_at) < atMs + MINUTE) {
    const reason = paused.reason ? ` Reason: ${paused.reason}` : "";
    return {
      tone: "warning",
      text: `The schedule has been paused since ${dateTime(paused.since_at)}.${reason}`,
    };
  }
  if (timetable.stopped && toMs(planned_at) < atMs)
    return { tone: "warning", text: `The schedule has stopped: ${timetable.stopped}.` };
  if (parked && toMs(planned_at) < atMs)
    return { tone: "bad", text: `The schedule has stopped: ${parked}` };
  if (job.state !== "active" && toMs(planned_at) < atMs)
    return { tone: "info", text: `The schedule was already ${job.state}.` };
  return answerFromRules(job, atMs, description);
}

/**
 * @param {string} id
 * @returns {Promise<Answer>}
 */
async function answerFromRun(id) {
  /** @type {Api.ExecutionView} */
  const { attempts, state, nominal_at, due, due_at, queue, waiting_for } = await get(
    path`v1/executions/${id}`,
  );
  /** @type {(tone: Answer["tone"], text: string) => Answer} */
  const say = (tone, text) => ({ tone, text, execution: id });
  if (attempts.length) {
    const lagMs = Math.max(toMs(attempts[0].claimed_at) - toMs(nominal_at), 0);
    const ran = `It did run, ${duration(lagMs)} after its time`;
    if (state === "succeeded") return say("good", `${ran}, and succeeded.`);
    if (state === "cancelled") return say("warning", `${ran}, and was cancelled.`);
    if (waiting_for) return say("info", `${ran}, and is suspended.`);
    if (state !== "dead") return say("info", `${ran}, and has not finished.`);
    return say("bad", `${ran}, and failed. ${errorText(attempts[attempts.length - 1])}`);
  }
  if (state === "cancelled") return say("warning", "It was cancelled before it started.");
  if (!due) return say("info", `It is not due until ${dateTime(due_at)}.`);
  const reason = await getWaitReason(id);
  return say(
    "warning",
    `It fired, and still waits in queue ${queue}. ${reason ? `${reason.text}.` : ""}`,
  );
}

/**
 * Explains a time of which there is no record.
 * @param {Api.JobView} job
 * @param {number} atMs
 * @param {string | undefined} description
 * @returns {Promise<Answer>}
 */
async function answerFromRules(job, atMs, description) {
  const edited =
    job.version > 1 ? " The schedule has been edited, so it may have been different then." : "";
  if (job.exact_schedule?.after_end)
    return { tone: "info", text: `The schedule has no fixed times: ${description}.${edited}` };
  const next = await preview(job.exact_schedule ?? job.schedule, 1, atMs - 1).then(
    ({ fires }) => fires[0],
    (error) => {
      if (error instanceof ApiError && error.status === 400) return undefined; // It has no later time.
      throw error;
    },
  );
  if (!next || toMs(next.nominal_at) >= atMs + MINUTE) {
    const later = next
      ? `Its next time was ${dateTime(next.nominal_at)} in ${zoneName()}.`
      : "It had ended by then.";
    const why = next?.why.join("; ");
    return {
      tone: "info",
      text: `The schedule has no run at that time: ${description}. ${later}${why ? ` (${why})` : ""}${edited}`,
    };
  }
  if (next.excluded)
    return { tone: "info", text: `That time is excluded: ${next.why.join("; ")}.${edited}` };
  return {
    tone: "info",
    text: `The schedule includes that time, but no record of it is kept.${edited}`,
  };
}

/** @param {SubmitEvent} event */
function ask(event) {
  event.preventDefault();
  navigate(hrefWith({ at: fromInput(formValues(event).at) }));
}

/** @param {{job: Api.JobView, at?: string}} props */
export function Why({ job, at = "" }) {
  const atMs = toMs(at);
  const polled = usePoll(
    async () => (Number.isNaN(atMs) ? null : answer(job, atMs)),
    [at, job.version, job.state],
    10_000,
  );
  return html`<${Card} title="Why did it not run?">
    <div class="body">
      <form class="filters" onSubmit=${ask}>
        ${field(`Expected time (${zoneName()})`, "at", toInput(at).slice(0, -3), { type: "datetime-local", required: true })}
        <button>Explain</button>
      </form>
      ${loaded(
        polled,
        (found) =>
          found &&
          notice(
            found.tone,
            html`${found.text} ${found.execution && link("executions", found.execution, "Open the execution")}`,
          ),
      )}
    </div>
  <//>`;
}
