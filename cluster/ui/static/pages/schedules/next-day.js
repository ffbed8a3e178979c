/** A row for each schedule of a short list, with its runs in the next 24 hours. */

import { Card, empty, loaded } from "../../components/layout.js";
import { link } from "../../components/values.js";
import { getFullPage } from "../../lib/api.js";
import { plural } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePoll } from "../../lib/polling.js";
import {
  clockTime,
  DAY,
  dateTime,
  HOUR,
  now,
  toMs,
  zoneName,
  zoneOffsetMs,
} from "../../lib/time.js";
import { nameOf } from "./controls.js";

/** @import {Polled} from "../../lib/polling.js" */

const MAX_FIRES = 100;

/** @param {Api.ScheduleView} schedule */
export function scheduleLink({ job }) {
  return link("schedules", job.job_id, nameOf(job, `Job ${job.job_id}`));
}

/** @param {{filter: import("../../lib/api.js").Query & {limit: number}}} props */
export function NextDay({ filter }) {
  /** @type {Polled<Api.ScheduleList>} */
  const polled = usePoll(
    () => getFullPage("v1/schedules", "schedules", { ...filter, fires: MAX_FIRES, outcomes: 0 }),
    [filter],
    60_000,
  );
  return html`<${Card} title="Next 24 hours" aside=${html`<span class="muted">${zoneName()}</span>`}>
    ${loaded(polled, ({ schedules }) => timeline(schedules))}
  <//>`;
}

/** @param {Api.ScheduleView[]} schedules */
function timeline(schedules) {
  const startMs = now();
  const left = (/** @type {number} */ ms) => `${(100 * Math.max(ms - startMs, 0)) / DAY}%`;
  const rows = schedules
    .map((schedule) => ({
      schedule,
      fires: schedule.job.next_fires.map(toMs).filter((ms) => ms < startMs + DAY),
    }))
    .filter(({ fires }) => fires.length);
  if (!rows.length) return empty("No active schedule in this list fires in the next 24 hours");
  const stepMs = 3 * HOUR;
  const firstTickMs = startMs + stepMs - ((startMs + zoneOffsetMs(startMs)) % stepMs);
  const ticks = Array.from({ length: 8 }, (_, place) => firstTickMs + place * stepMs);
  const cutOff = rows.some(({ fires }) => fires.length === MAX_FIRES);
  return html`<div class="body">
    <div class="timeline">
      ${rows.map(({ schedule, fires }) => {
        const more = fires.length === MAX_FIRES;
        const label = `${more ? "At least " : ""}${plural(fires.length, "run")}, the first at ${clockTime(fires[0])}`;
        return html`<span class="name">${scheduleLink(schedule)}</span>
          <div class="track busy" role="img" aria-label=${label}>
            ${more && html`<i class="faint" style=${{ left: left(fires[MAX_FIRES - 1]), right: 0 }}></i>`}
            ${fires.map((ms) => html`<i style=${{ left: left(ms) }} title=${dateTime(ms)}></i>`)}
          </div>`;
      })}
      <span></span>
      <div class="axis">${ticks.map((ms) => html`<span style=${{ left: left(ms) }}>${clockTime(ms)}</span>`)}</div>
    </div>
    ${cutOff && html`<small>A pale bar stands for the runs after a schedule's next ${MAX_FIRES}.</small>`}
  </div>`;
}
