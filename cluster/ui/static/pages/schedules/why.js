/** Answers "why did it not run at 03:00?" for one schedule. */

import { field, formValues } from "../../components/forms.js";
import { Card, loaded, notice } from "../../components/layout.js";
import { link } from "../../components/values.js";
import { getWaitReasons, reasonText } from "../../components/wait-reasons.js";
import { get, path } from "../../lib/api.js";
import { duration } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePoll } from "../../lib/polling.js";
import { hrefWith, navigate } from "../../lib/router.js";
import { fromInput, toInput, toMs, withTimesIn, zoneName } from "../../lib/time.js";
import { errorText } from "../executions/results.js";
import { explanation, stateOf } from "./outcomes.js";

/** @typedef {{tone: "good" | "info" | "warning" | "bad", text: string, why?: unknown, execution?: string}} Answer */

/**
 * Explains what happened in the minute that starts at `atMs`.
 * @param {Api.JobView} job
 * @param {number} atMs
 * @returns {Promise<Answer>}
 */
async function answer(job, atMs) {
  /** @type {Api.JobExplained & {at: Api.TimeExplained}} */
  const { at, time_zone } = await get(path`v1/jobs/${job.job_id}/explain`, {
    at: atMs,
    limit: 1,
    fires: 0,
  });
  const { cause, detail, outcome } = at;
  if (!outcome) {
    const tone = cause === "paused" || cause === "unplanned" ? "warning" : "info";
    return { tone, text: withTimesIn(detail, time_zone) };
  }
  if (outcome.execution_id && outcome.state !== "skipped")
    return answerFromRun(outcome.execution_id);
  if (outcome.fate === "fired") return { tone: "info", text: explanation(outcome) };
  return { tone: "warning", text: `It was ${stateOf(outcome)}. ${explanation(outcome)}` };
}

/**
 * @param {string} id
 * @returns {Promise<Answer>}
 */
async function answerFromRun(id) {
  /** @type {Api.ExecutionView} */
  const execution = await get(path`v1/executions/${id}`);
  const { attempts, state, nominal_at, scheduled_at, finished_at, queue } = execution;
  const reason = finished_at ? undefined : (await getWaitReasons([id]))[id];
  const why = reason && [" ", reasonText(reason, { queue, execution: id })];
  /** @type {(tone: Answer["tone"], text: string) => Answer} */
  const say = (tone, text) => ({ tone: reason?.stuck ? "bad" : tone, text, why, execution: id });
  if (attempts.length) {
    const lagMs = Math.max(toMs(attempts[0].claimed_at) - toMs(scheduled_at ?? nominal_at), 0);
    // The first attempt may no longer be kept.
    const ran =
      attempts[0].number > 1 ? "It did run" : `It did run, ${duration(lagMs)} after its time`;
    if (state === "succeeded") return say("good", `${ran}, and succeeded.`);
    if (state === "cancelled") return say("warning", `${ran}, and was cancelled.`);
    if (execution.wait_state) return say("info", `${ran}, and is ${execution.wait_state}.`);
    if (state !== "dead") return say("info", `${ran}, and has not finished.`);
    return say("bad", `${ran}, and failed. ${errorText(attempts[attempts.length - 1])}`);
  }
  if (state === "cancelled") return say("warning", "It was cancelled before it started.");
  return say(execution.due ? "warning" : "info", "It has not started.");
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
            html`${found.text}${found.why} ${found.execution && link("executions", found.execution, "Open the execution")}`,
          ),
      )}
    </div>
  <//>`;
}
