/** Backfills a schedule, or runs some of its past times again. */

import { caveat, dialogButton, formDialog } from "../../components/actions.js";
import { problemText } from "../../components/form-problems.js";
import { checkbox, field, timeField, timeValue } from "../../components/forms.js";
import { getCurrent, path, send } from "../../lib/api.js";
import { count, plural } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { DAY, dateTimeIn, now, withTimesIn, zoneName } from "../../lib/time.js";
import { useEffect, useRef, useState } from "../../vendor/preact-hooks.js";
import { nameOf } from "./controls.js";

const TYPING_PAUSE_MS = 300;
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
  const submit = (values) =>
    backfill(job, {
      ...enteredRange(values),
      ...(values.at_once && { at_once: Number(values.at_once) }),
    });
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
      })}
      <${Count} job=${job} zone=${zone} rangeOf=${enteredRange} />`,
  );
}

/** @param {Record<string, string>} values */
function enteredRange(values) {
  const end = (/** @type {string} */ name) =>
    values.exact ? timeValue(values, name) : values[name];
  return { start: end("start"), until: end("until"), ...(values.again && { again: true }) };
}

/**
 * Shows what the node would do with the range that its form has now.
 * @param {{job: Api.JobView, zone?: string | null, rangeOf: typeof enteredRange}} props
 */
function Count({ job, zone, rangeOf }) {
  const element = useRef(/** @type {HTMLElement | null} */ (null));
  const [text, setText] = useState("");
  useEffect(() => {
    const form = /** @type {HTMLFormElement} */ (element.current?.closest("form"));
    let timer = 0;
    async function load() {
      const values = [...new FormData(form)].map(([name, value]) => [name, `${value}`]);
      const { start, until, again } = rangeOf(Object.fromEntries(values));
      if (!start || !until) return "Enter a range to count its runs.";
      const query = { start, until, again: again ? "true" : null };
      return countText(await getCurrent(path`v1/jobs/${job.job_id}/backfill`, query));
    }
    function countSoon() {
      clearTimeout(timer);
      setText("Counting…");
      const own = setTimeout(async () => {
        const counted = await load().catch((error) => problemText(error, form));
        if (timer === own) setText(counted);
      }, TYPING_PAUSE_MS);
      timer = own;
    }
    countSoon();
    form.addEventListener("input", countSoon);
    return () => {
      form.removeEventListener("input", countSoon);
      clearTimeout(timer);
    };
  }, []);
  return html`<p ref=${element} role="status"><strong>${withTimesIn(text, zone) || "Counting…"}</strong></p>`;
}

/** @param {Api.BackfillPreview} preview */
function countText({ new: added, repeated, existing, warnings }) {
  const repeats = repeated ? `, of which ${count(repeated)} had a run before` : "";
  const left = existing ? ` It leaves ${plural(existing, "existing run")} alone.` : "";
  return [`This starts ${plural(added + repeated, "run")}${repeats}.${left}`, ...warnings].join(
    " ",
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
export function runAgainButton(job, { fate, state, first_at, last_at, count: total }, zone) {
  if (fate === "triggered" || (state && !ENDED.includes(state))) return null;
  const again = fate === "fired" || fate === "backfilled";
  const verb = again ? "Run again" : "Run";
  const first = dateTimeIn(first_at, zone);
  const times = total > 1 ? `each time from ${first} to ${dateTimeIn(last_at, zone)}` : first;
  const range = { start: first_at, until: last_at, ...(again && { again }) };
  const submit = () => backfill(job, range);
  return dialogButton(verb, times, () =>
    formDialog(
      { title: `${verb}: schedule ${nameOf(job)}`, confirm: verb, submit },
      html`<p>This starts a new run for ${times} (${zone ?? zoneName()}), with the schedule's present arguments.${again && " It repeats all effects of the earlier run."}</p>
        ${total > 1 && html`<${Count} job=${job} zone=${zone} rangeOf=${() => range} />`}`,
    ),
  );
}
