/** Edits a recurring schedule beside a live preview. */

import { caveat, formDialog } from "../../components/actions.js";
import { InputError } from "../../components/form-problems.js";
import {
  checkbox,
  choice,
  durationField,
  durationValue,
  field,
  formValues,
  jsonField,
  timeField,
  timeValue,
} from "../../components/forms.js";
import { notice } from "../../components/layout.js";
import { ifMatch, messageOf, path, send } from "../../lib/api.js";
import { html } from "../../lib/html.js";
import { DAY, zoneName } from "../../lib/time.js";
import { useCallback, useState } from "../../vendor/preact-hooks.js";
import { isPutByTask, nameOf, OWNER_TAG } from "./controls.js";
import { enteredExclusions, exclusionFields, exclusionsOf, zoneOf } from "./exclusions.js";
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
  "until",
];

/** An update keeps the options that it leaves out, so those deleted from the JSON are sent. */
const REMOVED = {
  start: null,
  max_runs: null,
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

/** @param {{schedule: unknown, exact_schedule?: Api.Interval}} view */
export function scheduleOf(view) {
  return /** @type {Timetable} */ (view.exact_schedule ?? view.schedule);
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
    others = JSON.parse(values.others || "{}");
  } catch (error) {
    throw new InputError("others", `this is not valid JSON: ${messageOf(error)}`);
  }
  const { anchor, schedules, exclude, ...shared } = others ?? {};
  const repeated = IN_FIELDS.find((name) => name in shared);
  if (repeated) throw new InputError("others", `${repeated} has a field of its own`);
  const { type, time_zone } = values;
  if (!time_zone) throw new InputError("time_zone", "enter one, such as UTC or Europe/Berlin");
  const isFixed = type === "every" || type === "after_end";
  const interval_ms = isFixed ? durationValue(values, "interval") : undefined;
  const interval = { type: "interval", immediately: "immediately" in values };
  const count = Number(values.count);
  if (type === "calendar" && !(Number.isInteger(count) && count > 0))
    throw new InputError("count", "enter a whole number from 1");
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
  }[type];
  return {
    ...shared,
    until: timeValue(values, "until") ?? null,
    exclude: enteredExclusions(values, zoneOf(rule) ?? time_zone).concat(exclude ?? []),
    overlap: values.overlap,
    catch_up: values.catch_up,
    jitter_ms: values.jitter ? durationValue(values, "jitter") : 0,
    pause_on_failure: "pause_on_failure" in values,
    ...rule,
  };
}

/**
 * Returns the schedule of an update that keeps nothing which the form has removed.
 * @param {Timetable} schedule
 */
function asUpdate(schedule) {
  // A fixed interval must state that it has no zone, or whole days would keep the job's.
  const fixed = formOf(schedule) === "every" && { type: "interval", time_zone: null };
  return { ...REMOVED, ...schedule, ...fixed };
}

/** @param {Api.JobView} job */
export function ownerNotice(job) {
  const owner = ownerOf(job);
  const update = isPutByTask(job.tags) ? "put_schedule of its name" : "apply or import of its file";
  const outlook =
    owner === "code"
      ? "Your change stays until a deploy changes this schedule's code."
      : `The next ${update} will undo your change.`;
  return owner && notice("warning", `This schedule is managed by ${owner}. ${outlook}`);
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
      { schedule: asUpdate(buildSchedule(values)) },
      ifMatch(job.version),
    );
    return changed.status === "unchanged"
      ? caveat("Nothing was changed.")
      : `Saved schedule ${nameOf(job)}.`;
  }
  const seen = seenJob(job, (current) => editDialog(current, scheduleOf(current)));
  return formDialog(
    { title: `Edit schedule ${nameOf(job)}`, confirm: "Save", wide: true, submit, seen },
    html`${ownerNotice(job)}<${Editor} schedule=${schedule} jobId=${job.job_id} />`,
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

/** @param {{schedule: Timetable, jobId?: string}} props With a job, it edits that job's schedule. */
export function Editor({ schedule, jobId }) {
  const [values, setValues] = useState(/** @type {Record<string, string> | null} */ (null));
  const request = useCallback(() => {
    const edited = values ? buildSchedule(values) : schedule;
    return jobId ? { schedule: asUpdate(edited), job_id: jobId } : { schedule: edited };
  }, [values]);
  const type = values?.type ?? formOf(schedule);
  const cron = schedule.type === "cron" ? schedule : null;
  const interval = schedule.type === "interval" ? schedule : null;
  const first = interval?.time_zone ? interval.anchor : undefined;
  const inFields = first ? [...IN_FIELDS, "anchor"] : IN_FIELDS;
  const exclusions = exclusionsOf(schedule);
  const rest = { ...schedule, exclude: exclusions.others };
  const others = Object.entries(rest).filter(([name]) => !inFields.includes(name));
  const hasZone = type === "cron" || type === "calendar";
  const { count, unit } = calendarLength(interval);
  const intervalMs = ("interval_ms" in schedule && schedule.interval_ms) || 3_600_000;
  return html`<div class="columns">
    <div class="stack" data-label="Schedule" data-api="schedule"
      onInput=${(/** @type {Event} */ event) => setValues(formValues(event))}>
      ${choice("Type", "type", formOf(schedule), TYPES)}
      <div class="stack" hidden=${type !== "cron"}>
        ${field("Expression", "expression", cron?.expression ?? "0 3 * * *", {
          class: "mono",
          api: "schedule.expression",
          hint: "Minute, hour, day of month, month, day of week. With six fields, seconds come first.",
        })}
      </div>
      <div class="stack" hidden=${type !== "calendar"}>
        <div class="pair">
          ${field("Repeat every", "count", String(count), { inputmode: "numeric", api: "schedule.interval_ms schedule.months" })}
          ${choice("Unit", "unit", unit, UNITS)}
        </div>
        ${field("Counted from", "first", String(first ?? ""), {
          class: "mono",
          placeholder: "2030-01-31T09:00:00+01:00",
          api: "schedule.anchor",
          hint: "Gives the day and the time of day. If it is empty, the preview shows them.",
        })}
      </div>
      <div hidden=${type !== "every" && type !== "after_end"}>
        ${durationField("Every", "interval", intervalMs, { api: "schedule.interval_ms" })}
      </div>
      <div hidden=${type === "union"}>
        ${field("Time zone", "time_zone", exclusions.zone, {
          list: "zones",
          api: "schedule.time_zone schedule.exclude.time_zone",
          hint: hasZone ? undefined : "Only for the excluded days and times.",
        })}
        <datalist id="zones">${Intl.supportedValuesOf("timeZone").map((each) => html`<option value=${each} />`)}</datalist>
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
      ${durationField("Jitter", "jitter", schedule.jitter_ms || null, { api: "schedule.jitter_ms" })}
      ${timeField(`End date (${zoneName()})`, "until", schedule.until, { api: "schedule.until" })}
      ${exclusionFields(exclusions)}
      ${checkbox("Pause when a run fails", "pause_on_failure", schedule.pause_on_failure)}
      <details class="field" open=${type === "union"}>
        <summary>${type === "union" ? "Rules and other" : "Other"} options</summary>
        ${jsonField(
          "Other options as JSON",
          "others",
          JSON.stringify(Object.fromEntries(others), null, 2),
          {
            object: true,
            optional: true,
            rows: 8,
            hint: 'Such as {"start": "2030-01-01T00:00:00Z", "max_runs": 10}.',
          },
        )}
      </details>
    </div>
    <${Preview} request=${request} />
  </div>`;
}
