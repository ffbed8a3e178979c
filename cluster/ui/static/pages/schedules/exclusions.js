/**
 * The fields for the days and times at which a schedule does not run.
 *
 * They have the exclusions in the schedule's own time zone, which follow a change of that zone. One
 * that names another zone keeps it, and is edited as JSON.
 */

import { textField } from "../../components/forms.js";
import { html } from "../../lib/html.js";

/** @import {Timetable} from "./editor.js" */

/** The node takes this many days in one exclusion. */
const MAX_DATES = 366;

/**
 * Returns the time zone of a schedule's first rule that has one.
 * @param {any} schedule
 * @returns {string | undefined}
 */
export function zoneOf(schedule) {
  return [schedule.schedules ?? schedule].flat().find((rule) => rule?.time_zone)?.time_zone;
}

/**
 * Divides a schedule's exclusions among the fields.
 * @param {Timetable} schedule
 */
export function exclusionsOf(schedule) {
  const { exclude = [] } = schedule;
  const zone = zoneOf(schedule) ?? exclude[0]?.time_zone ?? "UTC";
  const own = exclude.filter((one) => one.time_zone === zone);
  const others = exclude.filter((one) => one.time_zone !== zone);
  return {
    zone,
    days: own.flatMap((one) => (one.type === "dates" ? one.dates : [])),
    windows: own.flatMap((one) => (one.type === "window" ? one.expression : [])),
    others: others.length ? others : undefined,
  };
}

/** @param {ReturnType<typeof exclusionsOf>} exclusions */
export function exclusionFields({ days, windows }) {
  return html`<div class="stack" data-label="Exclusions" data-api="schedule.exclude">
    ${textField("Excluded days", "excluded_days", days.join("\n"), {
      class: "mono",
      format: "days",
      api: "schedule.exclude.dates",
      hint: "One a line: 2030-12-24, or 2030-12-24/2030-12-26 for several.",
    })}
    ${textField("Excluded times", "excluded_times", windows.join("\n"), {
      class: "mono",
      format: "lines",
      api: "schedule.exclude.expression",
      hint: "One cron expression a line: * * * * sat,sun for weekends.",
    })}
  </div>`;
}

/**
 * @param {Record<string, string>} values
 * @param {string} time_zone
 */
export function enteredExclusions(values, time_zone) {
  const days = values.excluded_days.split(/[\s,]+/).filter(Boolean);
  /** @type {(Api.DatesExcluded | Api.WindowExcluded)[]} */
  const exclusions = [];
  while (days.length)
    exclusions.push({ type: "dates", dates: days.splice(0, MAX_DATES), time_zone });
  for (const line of values.excluded_times.split("\n"))
    if (line.trim()) exclusions.push({ type: "window", expression: line.trim(), time_zone });
  return exclusions;
}
