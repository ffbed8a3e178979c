/** The list of schedules, with its filters. */

import { dialogButton } from "../../components/actions.js";
import { advice } from "../../components/advice.js";
import { nameField } from "../../components/completion.js";
import { choice, field, filterForm } from "../../components/forms.js";
import { empty, loaded, notice, PageHeader } from "../../components/layout.js";
import { useSelectedRows } from "../../components/selection.js";
import { pager, table } from "../../components/table.js";
import { tenantColumn } from "../../components/tenants.js";
import { ago, badge } from "../../components/values.js";
import { getFullPage, queryString } from "../../lib/api.js";
import { html } from "../../lib/html.js";
import { usePoll } from "../../lib/polling.js";
import { hrefWith } from "../../lib/router.js";
import { canSomewhere, canSteer } from "../../lib/session.js";
import { dateTime, toInput } from "../../lib/time.js";
import { nameOf, quickControls, selectionControls } from "./controls.js";
import { createDialog } from "./create.js";
import { Forecast } from "./forecast.js";
import { NextDay, scheduleLink } from "./next-day.js";
import { outcomeStrip, STRIP_LENGTH } from "./outcomes.js";

/** @import {Polled} from "../../lib/polling.js" */

const PAGE_SIZE = 50;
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

const ORDERS = { "": "Name", next_run: "Next run" };

/** @param {import("../../lib/router.js").Route} route */
export function SchedulesPage({ query }) {
  const { search, task, queue, state, health, due_after, due_before, order, cursor, period } =
    query;
  const filter = { search, task, queue, state, health };
  const listed = { ...filter, due_after, due_before, order, cursor, limit: PAGE_SIZE };
  const load = () =>
    getFullPage("v1/schedules", "schedules", { ...listed, outcomes: STRIP_LENGTH });
  /** @type {Polled<Api.ScheduleList>} */
  const polled = usePoll(load, [listed], 5_000, 10);
  const filtered = [...Object.values(filter), due_after, due_before, cursor].some(Boolean);
  const isOnePage = Boolean(polled.data?.schedules.length) && !polled.data?.cursor && !cursor;
  const fields = [
    field("Name", "search", search),
    nameField("Task", "task", task, "tasks"),
    field("Queue", "queue", queue),
    choice("Health", "health", health, HEALTH),
    choice("Sort by", "order", order, ORDERS),
  ];
  return html`
    <${PageHeader} title="Schedules">${canSomewhere("submit") && dialogButton("New schedule", "", createDialog)}<//>
    ${filterForm(fields, (values) => ({ ...values, search: values.search.trim(), period, due_after, due_before }))}
    <${Forecast} filter=${filter} />
    ${(due_after || due_before) && dueNotice(due_after, due_before)}
    <div class="card">
      ${loaded(polled, (list) => [
        list.schedules.length
          ? html`<${ScheduleTable} key=${queryString(listed)} schedules=${list.schedules} />`
          : noSchedules(filtered),
        pager(list.cursor),
      ])}
    </div>
    ${isOnePage && html`<${NextDay} filter=${listed} />`}`;
}

/**
 * @param {string} after
 * @param {string} before
 */
function dueNotice(after, before) {
  const shown = (/** @type {string} */ at) => toInput(at).replace("T", " ") || at;
  const all = hrefWith({ due_after: null, due_before: null, cursor: null });
  const range = `from ${after ? shown(after) : "now"} ${before ? `until ${shown(before)}` : "on"}`;
  return notice("info", html`Only schedules with a run ${range}. <a href=${all}>Show all</a>`);
}

/** @param {boolean} filtered */
function noSchedules(filtered) {
  return filtered
    ? empty("No schedules match", "A part of a name is enough. A task or a queue must match whole.")
    : empty(
        "No schedules",
        canSomewhere("submit") && "Create one with “New schedule”, or declare it in your code.",
      );
}

/** @param {Api.ScheduleView} schedule */
function healthCell({ health, state, job }) {
  if (!health) return badge(state);
  const at = health.last_success_at;
  const about = { queue: job.queue, schedule: job.job_id };
  const remedy = health.status === "blocked" &&
    health.remedy && [". ", advice(health.remedy, about)];
  return html`${badge(health.status)}
    ${" "}<span class="muted">${at ? ["succeeded ", ago(at)] : "no success yet"}</span>
    ${health.cause && html`<small class="reason">${health.cause}${remedy}</small>`}`;
}

/** @param {{schedules: Api.ScheduleView[]}} props */
function ScheduleTable({ schedules }) {
  const { checkbox, bar } = useSelectedRows(schedules, {
    idOf: (one) => one.job_id,
    labelOf: (one) => nameOf(one.job),
    allows: (one) => canSteer(one.job.queue),
    controls: (chosen) => selectionControls(chosen.map((one) => one.job)),
  });
  const identity = (/** @type {Api.ScheduleView} */ one) =>
    html`${scheduleLink(one)}<small title=${one.description}>${one.description}</small>`;
  const rows = table("Schedules", schedules, (one) => one.job_id, [
    {
      title: "Schedule",
      kind: "fill name",
      cell: (one) =>
        checkbox
          ? html`<div class="selectable">${checkbox(one)}<div>${identity(one)}</div></div>`
          : identity(one),
    },
    { title: "Health", kind: "wrap below health", cell: healthCell },
    {
      title: "Task",
      kind: "roomy short",
      cell: ({ job }) => html`${job.task}<small>${job.queue}</small>`,
    },
    tenantColumn(schedules, (one) => one.job.tenant),
    {
      title: "Recent runs",
      kind: "roomy",
      cell: ({ recent, job: { schedule } }) =>
        outcomeStrip(recent, schedule && "time_zone" in schedule ? schedule.time_zone : null),
    },
    {
      title: "Next run",
      kind: "next",
      cell: ({ next_at, next_due_at: at = next_at }) =>
        html`${ago(at)}<small>${at && dateTime(at).slice(5)}</small>`,
    },
    (canSomewhere("submit") || canSomewhere("operate")) && {
      title: "Actions",
      kind: "actions optional",
      cell: ({ job }) => canSteer(job.queue) && quickControls(job),
    },
  ]);
  return [bar, rows];
}
