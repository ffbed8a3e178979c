/** Backfills a schedule, or runs some of its past times again. */

import { caveat, dialogButton, formDialog } from "../../components/actions.js";
import { checkbox, field, timeField, timeValue } from "../../components/forms.js";
import { path, send } from "../../lib/api.js";
import { plural } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { DAY, dateTimeIn, now, zoneName } from "../../lib/time.js";
import { useState } from "../../vendor/preact-hooks.js";
import { nameOf } from "./controls.js";

const ENDED = ["succeeded", "dead", "cancelled", "skipped"];

/**
 * @param {Api.JobView} job
 * @param {Partial<Api.BackfillRequest>} request
 */
async function backfill(job, request) {
  /** @type {Api.JobBackfilled} */
  const { created, existing } = await send("POST", path`v1/jobs/${job.job_id}/backfill`, request);
  const existed = existing.length ? ` ${plural(existing.length, "run")} already existed.` : "";
  if (created.length) return `Started ${plural(created.length, "run")}.${existed}`;
  return caveat(`Started nothing.${existed || " The schedule has no time in that range."}`);
}

/**
 * @param {Api.JobView} job
 * @param {string} zone The schedule's.
 */
export function backfillDialog(job, zone) {
  /** @param {Record<string, string>} values */
  function submit(values) {
    const end = (/** @type {string} */ name) =>
      values.exact ? timeValue(values, name) : values[name];
    return backfill(job, {
      start: end("start"),
      until: end("until"),
      ...(values.again && { again: true }),
      ...(values.at_once && { at_once: Number(values.at_once) }),
    });
  }
  return formDialog(
    { title: `Backfill schedule ${nameOf(job)}`, confirm: "Backfill", submit },
    html`<${Range} zone=${zone} />
      ${checkbox("Also run the times that have succeeded or died", "again")}
      ${field("Runs at once", "at_once", "", {
        type: "number",
        min: 1,
        max: 1_000,
        placeholder: "As the schedule's overlap policy allows",
        hint: "With a number, they also run beside the schedule's own runs.",
      })}`,
  );
}

/** @param {{zone: string}} props */
function Range({ zone }) {
  const [isExact, setExact] = useState(false);
  /** @type {(label: string, name: string, at: number) => import("../../lib/html.js").View} */
  const end = (label, name, at) =>
    isExact
      ? timeField(label, name, at, { required: true })
      : field(label, name, dateTimeIn(at, zone).slice(0, 10), { type: "date", required: true });
  return html`<p>
      This starts a run for each time in the range that had none or was cancelled, including both ends.
      ${isExact ? ` Times are in ${zoneName()}.` : ` Days are in ${zone}.`}
    </p>
    <div class="pair" key=${isExact}>${end("From", "start", now() - DAY)} ${end("Until", "until", now())}</div>
    <label class="checkbox">
      <input type="checkbox" name="exact" onChange=${() => setExact(!isExact)} />Exact times instead of whole days
    </label>`;
}

/**
 * The button that runs the times of an outcome; nothing for a triggered or an unfinished run.
 * @param {Api.JobView} job
 * @param {Api.FateView} outcome
 * @param {string | null} [zone]
 */
export function runAgainButton(job, { fate, state, first_at, last_at, count }, zone) {
  if (fate === "triggered" || (state && !ENDED.includes(state))) return null;
  const again = fate === "fired" || fate === "backfilled";
  const verb = again ? "Run again" : "Run";
  const first = dateTimeIn(first_at, zone);
  const times = count > 1 ? `each time from ${first} to ${dateTimeIn(last_at, zone)}` : first;
  const submit = () => backfill(job, { start: first_at, until: last_at, ...(again && { again }) });
  return dialogButton(verb, times, () =>
    formDialog(
      { title: `${verb}: schedule ${nameOf(job)}`, confirm: verb, submit },
      html`<p>This starts a new run for ${times} (${zone ?? zoneName()}), with the schedule's present arguments.${again && " It repeats all effects of the earlier run."}</p>`,
    ),
  );
}
