/** Edits a recurring schedule beside a live preview. */

import { formDialog } from "../../components/actions.js";
import {
  checkbox,
  choice,
  durationField,
  durationValue,
  field,
  formValues,
} from "../../components/forms.js";
import { notice } from "../../components/layout.js";
import { messageOf, path, send } from "../../lib/api.js";
import { html } from "../../lib/html.js";
import { useCallback, useState } from "../../vendor/preact-hooks.js";
import { nameOf, OWNER_TAG } from "./controls.js";
import { Preview } from "./preview.js";

/** @typedef {Api.Cron | Api.Every | Api.Union} Timetable */

/** @type {Record<Api.Overlap, string>} */
export const OVERLAP = {
  allow: "Run both",
  skip: "Skip the new run",
  buffer_one: "Let one run wait",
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
  "overlap",
  "catch_up",
  "jitter_ms",
  "pause_on_failure",
];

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
  const rule = {
    cron: { expression: values.expression, time_zone: values.time_zone || "UTC" },
    every: { interval_ms: durationValue(values, "interval"), anchor },
    union: { schedules },
  }[values.type];
  return {
    ...shared,
    ...rule,
    type: values.type,
    overlap: values.overlap,
    catch_up: values.catch_up,
    jitter_ms: durationValue(values, "jitter") ?? 0,
    pause_on_failure: "pause_on_failure" in values,
  };
}

/**
 * @param {Api.JobView} job
 * @param {Timetable} schedule
 */
export function editDialog(job, schedule) {
  /** @param {Record<string, string>} values */
  async function submit(values) {
    const condition = { "If-Match": `"${job.version}"` };
    /** @type {Api.JobChanged} */
    const { status } = await send(
      "PATCH",
      path`v1/jobs/${job.job_id}`,
      { schedule: buildSchedule(values) },
      condition,
    );
    return status === "unchanged" ? "Nothing was changed." : `Saved schedule ${nameOf(job)}.`;
  }
  const owner = ownerOf(job);
  return formDialog(
    { title: `Edit schedule ${nameOf(job)}`, confirm: "Save", wide: true, submit },
    html`${owner && notice("warning", `This schedule is managed by ${owner}. The next apply or deployment will undo your change.`)}
      <${Editor} schedule=${schedule} />`,
  );
}

/** @param {{schedule: Timetable}} props */
export function Editor({ schedule }) {
  const [values, setValues] = useState(/** @type {Record<string, string> | null} */ (null));
  const edited = useCallback(() => (values ? buildSchedule(values) : schedule), [values]);
  const type = values?.type ?? schedule.type;
  const cron = schedule.type === "cron" ? schedule : null;
  const others = Object.entries(schedule).filter(([name]) => !IN_FIELDS.includes(name));
  const types = { cron: "Cron expression", every: "Fixed interval", union: "Several rules" };
  return html`<div class="columns">
    <div class="stack" onInput=${(/** @type {Event} */ event) => setValues(formValues(event))}>
      ${choice("Type", "type", schedule.type, types)}
      <div class="stack" hidden=${type !== "cron"}>
        ${field("Expression", "expression", cron?.expression ?? "0 3 * * *", {
          class: "mono",
          hint: "Minute, hour, day of month, month, day of week. With six fields, seconds come first.",
        })}
        ${field("Time zone", "time_zone", cron?.time_zone ?? "UTC", { list: "zones" })}
        <datalist id="zones">${Intl.supportedValuesOf("timeZone").map((zone) => html`<option value=${zone} />`)}</datalist>
      </div>
      <div hidden=${type !== "every"}>
        ${durationField("Every", "interval", schedule.type === "every" ? schedule.interval_ms : 3_600_000)}
      </div>
      <div class="pair">
        ${choice("If a run is still active", "overlap", schedule.overlap, OVERLAP)}
        ${choice("Runs missed in an outage", "catch_up", schedule.catch_up, CATCH_UP)}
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
