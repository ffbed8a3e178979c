/** The list of schedules, and a timeline of what fires in the next 24 hours. */

import { dialogButton } from "../../components/actions.js";
import { choice, field, filterForm } from "../../components/forms.js";
import { Card, empty, loaded, PageHeader } from "../../components/layout.js";
import { pager, table } from "../../components/table.js";
import { ago, badge, link } from "../../components/values.js";
import { get } from "../../lib/api.js";
import { plural } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePoll } from "../../lib/polling.js";
import { canSomewhere, canSteer } from "../../lib/session.js";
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
import { quickControls } from "./controls.js";
import { createDialog } from "./create.js";
import { outcomeStrip, STRIP_LENGTH } from "./outcomes.js";

/** @import {Polled} from "../../lib/polling.js" */

const PAGE_SIZE = 50;
const MAX_FIRES = 100;
/** @type {Record<"" | Api.HealthFilter, string>} */
const HEALTH = {
  "": "Any",
  unhealthy: "Needs attention",
  healthy: "Healthy",
  late: "Late",
  failing: "Failing",
  blocked: "Blocked",
  paused: "Paused",
};

/** @param {import("../../lib/router.js").Route} route */
export function SchedulesPage({ query: { search, queue, state, health, cursor } }) {
  const filter = { search, queue, state, health, cursor, limit: PAGE_SIZE };
  /** @type {Polled<Api.ScheduleList>} */
  const polled = usePoll(
    () => get("v1/schedules", { ...filter, outcomes: STRIP_LENGTH }),
    [filter],
    5_000,
  );
  return html`
    <${PageHeader} title="Schedules">${canSomewhere("submit") && dialogButton("New schedule", "", createDialog)}<//>
    ${filterForm([field("Name", "search", search), field("Queue", "queue", queue), choice("Health", "health", health, HEALTH)])}
    <div class="card">${loaded(polled, (list) => [scheduleTable(list.schedules), pager(list.cursor)])}</div>
    ${Boolean(polled.data?.schedules.length) && html`<${NextDay} filter=${filter} />`}`;
}

/** @param {Api.ScheduleView} schedule */
function scheduleLink({ job_id, name }) {
  return link("schedules", job_id, name ?? `Job ${job_id}`);
}

/** @param {Api.ScheduleView} schedule */
function healthCell({ health, state }) {
  if (!health) return badge(state);
  const at = health.last_success_at;
  return html`${badge(health.status)}
    ${" "}<span class="muted">${at ? ["succeeded ", ago(at)] : "no success yet"}</span>
    ${health.cause && html`<small>${health.cause}</small>`}`;
}

/** @param {Api.ScheduleView[]} schedules */
function scheduleTable(schedules) {
  if (!schedules.length) {
    return empty(
      "No schedules",
      html`Create one with <code>timeball job create --cron "0 3 * * *"</code>, or change the filters.`,
    );
  }
  return table("Schedules", schedules, (one) => one.job_id, [
    {
      title: "Schedule",
      kind: "fill name",
      cell: (one) =>
        html`${scheduleLink(one)}<small title=${one.description}>${one.description}</small>`,
    },
    { title: "Health", kind: "wrap below health", cell: healthCell },
    {
      title: "Task",
      kind: "roomy short",
      cell: ({ job }) => html`${job.task}<small>${job.queue}</small>`,
    },
    { title: "Recent runs", kind: "roomy", cell: (one) => outcomeStrip(one.recent) },
    {
      title: "Next run",
      kind: "next",
      cell: ({ next_at }) =>
        html`${ago(next_at)}<small>${next_at && dateTime(next_at).slice(5)}</small>`,
    },
    (canSomewhere("submit") || canSomewhere("operate")) && {
      title: "Actions",
      kind: "actions optional",
      cell: ({ job }) => canSteer(job.queue) && quickControls(job),
    },
  ]);
}

/** @param {{filter: import("../../lib/api.js").Query}} props */
function NextDay({ filter }) {
  /** @type {Polled<Api.ScheduleList>} */
  const polled = usePoll(
    () => get("v1/schedules", { ...filter, fires: MAX_FIRES, outcomes: 0 }),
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
  if (!rows.length) return empty("Nothing fires in the next 24 hours");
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
