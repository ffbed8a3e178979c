/** Edits a recurring schedule beside a live preview. */

import { caveat, formDialog } from "../../components/actions.js";
import {
  checkbox,
  choice,
  durationField,
  durationValue,
  field,
  formValues,
} from "../../components/forms.js";
import { notice } from "../../components/layout.js";
import { ifMatch, messageOf, path, send } from "../../lib/api.js";
import { html } from "../../lib/html.js";
import { DAY } from "../../lib/time.js";
import { useCallback, useState } from "../../vendor/preact-hooks.js";
import { isPutByTask, nameOf, OWNER_TAG } from "./controls.js";
import { Preview } from "./preview.js";
import { seenJob } from "./seen.js";

/** @typedef {Api.Cron | Api.Every | Api.Interval | Api.ScheduleUnion} Timetable */

/** @type {Record<Api.Overlap, string>} */
export const OVERLAP = {
  allow: "Run both",
  skip: "Skip the new run",
  buffer_one: "Let one run wait",
  buffer_all: "Let every run wait",
  cancel_running: "Cancel the active run",
};
/** @type {Record<Api.CatchUp, string>} */
export const CATCH_UP = { none: "Run none", one: "Run once", all: "Run each" };
/** These have a field of their own. The rest are edited as JSON. */
const IN_FIELDS = [
  "type",
  "expression",
  "time_zone",
  "interval_ms",
  "months",
  "after_end",
  "immediately",
  "overlap",
  "catch_up",
  "jitter_ms",
  "pause_on_failure",
];

/** An update keeps the options that it leaves out, so those deleted from the JSON are sent. */
const REMOVED = {
  start: null,
  until: null,
  max_runs: null,
  exclude: [],
  catch_up_window_ms: null,
  catch_up_limit: 1000,
};

const TYPES = {
  cron: "Cron expression",
  every: "Fixed interval",
  calendar: "Days, weeks or months by the calendar",
  after_end: "Interval from the end of each run",
  union: "Several rules",
};
const UNITS = { days: "days", weeks: "weeks", months: "months" };

/** @param {{schedule: unknown, exact_schedule?: Api.Interval, exact_overlap?: string}} view */
export function scheduleOf(view) {
  const schedule = /** @type {Timetable} */ (view.exact_schedule ?? view.schedule);
  const overlap = /** @type {Api.Overlap} */ (view.exact_overlap ?? schedule.overlap);
  return { ...schedule, overlap };
}

/**
 * Returns the key of `TYPES` under which a schedule is edited.
 * @param {Timetable} schedule
 */
function formOf(schedule) {
  if (schedule.type !== "interval") return schedule.type;
  if (schedule.after_end) return "after_end";
  return schedule.time_zone ? "calendar" : "every";
}

/** @param {Api.Interval | null} interval */
function calendarLength(interval) {
  if (interval?.months) return { count: interval.months, unit: "months" };
  const days = interval?.time_zone ? (interval.interval_ms ?? 0) / DAY : 14;
  return days % 7 ? { count: days, unit: "days" } : { count: days / 7, unit: "weeks" };
}

/** @param {Api.JobView} job */
export function ownerOf(job) {
  return job.tags?.find((tag) => tag.startsWith(OWNER_TAG))?.slice(OWNER_TAG.length);
}

/**
 * @param {Record<string, string>} values
 * @returns {Timetable}
 */
export function buildSchedule(values) {
  let others;
  try {
    others = JSON.parse(values.others.trim() || "{}");
  } catch (error) {
    throw new Error(`The other options are not valid JSON: ${messageOf(error)}`);
  }
  const { anchor, schedules, ...shared } = others ?? {};
  const time_zone = values.time_zone || "UTC";
  const interval_ms = durationValue(values, "interval");
  const interval = { type: "interval", immediately: "immediately" in values };
  const count = Number(values.count);
  const length =
    values.unit === "months"
      ? { months: count }
      : { interval_ms: count * (values.unit === "weeks" ? 7 : 1) * DAY };
  const rule = {
    cron: { type: "cron", expression: values.expression, time_zone },
    every: { ...(interval.immediately ? interval : { type: "every" }), interval_ms, anchor },
    calendar: { ...interval, ...length, time_zone, anchor: values.first || undefined },
    after_end: { ...interval, interval_ms, after_end: true, overlap: "skip", catch_up: "one" },
    union: { type: "union", schedules },
  }[values.type];
  return {
    ...shared,
    overlap: values.overlap,
    catch_up: values.catch_up,
    jitter_ms: durationValue(values, "jitter") ?? 0,
    pause_on_failure: "pause_on_failure" in values,
    ...rule,
  };
}

/**
 * States that a fixed interval has no zone, or whole days would keep the job's.
 * @param {Timetable} schedule
 */
function withoutCalendar(schedule) {
  if (formOf(schedule) !== "every") return schedule;
  return { ...schedule, type: "interval", time_zone: null };
}

/**
 * @param {Api.JobView} job
 * @param {Timetable} schedule
 * @returns {import("../../lib/html.js").View}
 */
export function editDialog(job, schedule) {
  /** @param {Record<string, string>} values */
  async function submit(values) {
    /** @type {Api.JobChanged} */
    const changed = await send(
      "PATCH",
      path`v1/jobs/${job.job_id}`,
      { schedule: { ...REMOVED, ...withoutCalendar(buildSchedule(values)) } },
      ifMatch(job.version),
    );
    return changed.status === "unchanged"
      ? caveat("Nothing was changed.")
      : `Saved schedule ${nameOf(job)}.`;
  }
  const seen = seenJob(job, (current) => editDialog(current, scheduleOf(current)));
  const owner = ownerOf(job);
  const update = isPutByTask(job.tags) ? "put_schedule of its name" : "apply or import of its file";
  const outlook =
    owner === "code"
      ? "Your change stays until a deploy changes this schedule's code."
      : `The next ${update} will undo your change.`;
  return formDialog(
    { title: `Edit schedule ${nameOf(job)}`, confirm: "Save", wide: true, submit, seen },
    html`${owner && notice("warning", `This schedule is managed by ${owner}. ${outlook}`)}
      <${Editor} schedule=${schedule} />`,
  );
}

/**
 * Selects the default that the API has for `buffer_all`.
 * @param {Event} event
 */
function suggestCatchUp(event) {
  const { form, value } = /** @type {HTMLSelectElement} */ (event.target);
  if (form && value === "buffer_all") form.catch_up.value = "all";
}

/** @param {{schedule: Timetable}} props */
export function Editor({ schedule }) {
  const [values, setValues] = useState(/** @type {Record<string, string> | null} */ (null));
  const edited = useCallback(() => (values ? buildSchedule(values) : schedule), [values]);
  const type = values?.type ?? formOf(schedule);
  const cron = schedule.type === "cron" ? schedule : null;
  const interval = schedule.type === "interval" ? schedule : null;
  const first = interval?.time_zone ? interval.anchor : undefined;
  const inFields = first ? [...IN_FIELDS, "anchor"] : IN_FIELDS;
  const others = Object.entries(schedule).filter(([name]) => !inFields.includes(name));
  const { count, unit } = calendarLength(interval);
  const intervalMs = ("interval_ms" in schedule && schedule.interval_ms) || 3_600_000;
  return html`<div class="columns">
    <div class="stack" onInput=${(/** @type {Event} */ event) => setValues(formValues(event))}>
      ${choice("Type", "type", formOf(schedule), TYPES)}
      <div class="stack" hidden=${type !== "cron"}>
        ${field("Expression", "expression", cron?.expression ?? "0 3 * * *", {
          class: "mono",
          hint: "Minute, hour, day of month, month, day of week. With six fields, seconds come first.",
        })}
      </div>
      <div class="stack" hidden=${type !== "calendar"}>
        <div class="pair">
          ${field("Repeat every", "count", String(count), { inputmode: "numeric" })}
          ${choice("Unit", "unit", unit, UNITS)}
        </div>
        ${field("Counted from", "first", String(first ?? ""), {
          class: "mono",
          placeholder: "2030-01-31T09:00:00+01:00",
          hint: "Gives the day and the time of day. Default: the start, or else now.",
        })}
      </div>
      <div hidden=${type !== "cron" && type !== "calendar"}>
        ${field("Time zone", "time_zone", (cron ?? interval)?.time_zone ?? "UTC", { list: "zones" })}
        <datalist id="zones">${Intl.supportedValuesOf("timeZone").map((zone) => html`<option value=${zone} />`)}</datalist>
      </div>
      <div hidden=${type !== "every" && type !== "after_end"}>
        ${durationField("Every", "interval", intervalMs)}
      </div>
      <div hidden=${type === "cron" || type === "union"}>
        ${checkbox("Also run when the schedule is created", "immediately", interval?.immediately)}
      </div>
      <div hidden=${type === "after_end"}>
        <div class="pair" onInput=${suggestCatchUp}>
          ${choice("If a run is still active", "overlap", schedule.overlap, OVERLAP)}
          ${choice("Runs missed in an outage", "catch_up", schedule.catch_up, CATCH_UP)}
        </div>
      </div>
      ${durationField("Jitter", "jitter", schedule.jitter_ms)}
      ${checkbox("Pause when a run fails", "pause_on_failure", schedule.pause_on_failure)}
      <details class="field" open=${type === "union"}>
        <summary>${type === "union" ? "Rules, bounds" : "Bounds"} and exclusions</summary>
        <textarea name="others" class="mono" rows="9" aria-label="Other options as JSON" spellcheck=${false}
          defaultValue=${JSON.stringify(Object.fromEntries(others), null, 2)}></textarea>
      </details>
    </div>
    <${Preview} build=${edited} />
  </div>`;
}
