/** The page of one schedule: its settings, its next runs, and what became of the past ones. */

import { dialogButton } from "../../components/actions.js";
import { advice } from "../../components/advice.js";
import { Card, empty, facts, loaded, notice, PageHeader } from "../../components/layout.js";
import { table } from "../../components/table.js";
import { tenantLink } from "../../components/tenants.js";
import { ago, badge, link, toneOf } from "../../components/values.js";
import { reasonLine, withWaitReasons } from "../../components/wait-reasons.js";
import { get, path } from "../../lib/api.js";
import { count, duration, plural } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePoll } from "../../lib/polling.js";
import { href } from "../../lib/router.js";
import { can, canEdit, canSteer } from "../../lib/session.js";
import { dateTime, dateTimeIn, zoneName } from "../../lib/time.js";
import { JobAudit } from "../audit.js";
import { cancelDialog } from "../executions/controls.js";
import { payloadDetails } from "../tasks/arguments.js";
import { argumentsDialog } from "../tasks/rerun.js";
import { backfillDialog, runAgainButton } from "./backfill.js";
import { nameOf, quickControls, skipDialog, unskipDialog } from "./controls.js";
import { CATCH_UP, editDialog, OVERLAP, ownerOf, scheduleOf } from "./editor.js";
import { explanation, outcomeStrip, stateOf } from "./outcomes.js";
import { fireList } from "./preview.js";
import { Why } from "./why.js";

const UNFINISHED = ["scheduled", "retry", "leased", "running"];

/** @param {string} idOrName */
async function load(idOrName) {
  const named = !/^\d+$/.test(idOrName);
  const id = named ? (await get(path`v1/jobs/by-name/${idOrName}`)).job_id : idOrName;
  /** @type {[Api.JobView, Api.JobExplained]} */
  const [job, explained] = await Promise.all([
    get(path`v1/jobs/${id}`),
    get(path`v1/jobs/${id}/explain`, { limit: 21, fires: 5 }),
  ]);
  return { job, explained, schedule: scheduleOf(job) };
}

/** @param {import("../../lib/router.js").Route} route */
export function SchedulePage({ id, query }) {
  const polled = usePoll(() => load(id), [id]);
  const { data } = polled;
  return html`
    <${PageHeader} title=${data ? nameOf(data.job, `Job ${id}`) : `Job ${id}`} parent=${["schedules", "Schedules"]}
      status=${data && badge(data.explained.health?.status ?? scheduleState(data.job))} subtitle=${data?.explained.description}>
      ${
        data?.job.state === "active" &&
        canSteer(data.job.queue) && [
          quickControls(data.job),
          scheduleState(data.job) === "active" &&
            dialogButton("Skip next run", "", () => skipDialog(data.job)),
          Boolean(data.job.timetable?.skips) &&
            dialogButton("Undo skips", "", () => unskipDialog(data.job)),
          canBackfill(data.job) &&
            dialogButton("Backfill", "", () =>
              backfillDialog(data.job, data.explained.time_zone ?? "UTC"),
            ),
          canEdit(data.job) &&
            dialogButton("Edit", "schedule", () => editDialog(data.job, data.schedule)),
          dialogButton("Cancel schedule", "", () => cancelDialog(data.job)),
        ]
      }
    <//>
    ${loaded(polled, (found) => details(found, query.at))}`;
}

/** @param {Api.JobView} job */
function canBackfill(job) {
  const schedule = scheduleOf(job);
  const afterEnd = schedule.type === "interval" && schedule.after_end;
  return job.state === "active" && can("submit", job.queue) && !afterEnd;
}

/** @param {Api.JobView} job */
function scheduleState({ state, timetable }) {
  if (state !== "active") return state;
  if (timetable?.parked) return "parked";
  return timetable?.paused || timetable?.stopped ? "paused" : "active";
}

/**
 * @param {Awaited<ReturnType<typeof load>>} found
 * @param {string | undefined} at
 */
function details({ job, explained, schedule }, at) {
  const { paused, resumes_at, parked, runs, skipped, missed, coalesced } = explained.timetable;
  const past = explained.past.filter(({ fate }) => fate !== "planned");
  const skips = explained.timetable.skipped_times ?? [];
  const { health } = explained;
  const afterEnd = schedule.type === "interval" && schedule.after_end;
  const { stopped } = explained.timetable;
  const waits = afterEnd && job.state === "active" && !paused && !parked && !stopped;
  const trouble = !parked && !stopped && !(paused && health?.status === "paused") && health?.cause;
  const about = { queue: job.queue, schedule: job.job_id };
  const all = html`<a href=${href("executions", "", { job: job.job_id })}>Search all runs</a>`;
  const edit =
    job.state === "active" &&
    canEdit(job) &&
    dialogButton("Edit", "arguments", () => argumentsDialog(job.job_id));
  return html`
    ${parked && notice("bad", html`<strong>The schedule has stopped.</strong> ${parked}. Edit or resume it.`)}
    ${stopped && notice("warning", html`<strong>The schedule has stopped:</strong> ${stopped}. It returns when code declares it again.`)}
    ${trouble && notice(toneOf(health.status) === "bad" ? "bad" : "warning", health.remedy ? [`${trouble}. `, advice(health.remedy, about), "."] : trouble)}
    ${paused && notice("warning", html`<strong>Paused since ${dateTime(paused.since_at)}.</strong> ${resumes_at && `It resumes at ${dateTime(resumes_at)}. `}${paused.reason && `Reason: ${paused.reason}`}`)}
    ${skips.length > 0 && notice("info", html`<strong>It skips ${plural(skips.length, "run")}:</strong> ${skips.map((at) => dateTime(at)).join("; ")}`)}
    <div class="card body">
      ${facts([
        ["Queue", link("queues", job.queue)],
        ["Task", job.task],
        ["Tenant", tenantLink(job.tenant)],
        ["Job name", job.timetable?.name !== nameOf(job) && job.timetable?.name],
        [
          "Workflow",
          job.step_count
            ? html`<a href=${href("workflows", "", { job: job.job_id })}>${plural(job.step_count, "step")}</a>`
            : null,
        ],
        ["Expression", schedule.type === "cron" && html`<code>${schedule.expression}</code>`],
        ["If a run is still active", !afterEnd && OVERLAP[schedule.overlap ?? "allow"]],
        ["Runs missed in an outage", !afterEnd && CATCH_UP[schedule.catch_up ?? "one"]],
        ["Jitter", schedule.jitter_ms ? duration(schedule.jitter_ms) : null],
        ["Until", schedule.until && dateTime(schedule.until)],
        ["Managed by", ownerOf(job)],
        ["Last success", health && (health.last_success_at ? ago(health.last_success_at) : "None")],
        ["Runs", count(runs)],
        ["Times without a run", count(skipped + missed + coalesced)],
      ])}
    </div>
    <div class="columns">
      <${Card} title="Recent runs" aside=${[outcomeStrip(past, explained.time_zone), can("read") && all]}>${pastTable(job, past, explained.time_zone)}<//>
      <div class="stack">
        <${Why} job=${job} at=${at} />
        <${Card} title="Next runs" aside=${html`<span class="muted">${zoneName()}</span>`}>
          ${explained.next.length ? html`<div class="body">${fireList(explained.next, true)}</div>` : empty(waits ? "The next run is planned when the current one ends" : "No runs are planned")}
        <//>
        ${!job.step_count && html`<${Card} title="Arguments" aside=${edit}><div class="body">${payloadDetails(job.payload)}</div><//>`}
      </div>
    </div>
    ${can("read") && html`<${JobAudit} key="audit ${job.job_id}" job=${job.job_id} />`}`;
}

/**
 * @param {Api.JobView} job
 * @param {Api.FateView[]} past
 * @param {string | null} [zone] The schedule's.
 */
function pastTable(job, past, zone) {
  if (!past.length) return empty("It has not run yet");
  const unfinished = past.filter(({ state }) => UNFINISHED.includes(state ?? ""));
  return withWaitReasons(unfinished, (reasons) =>
    table("Recent runs", past, (one) => `${one.first_at} ${one.fate}`, [
      {
        title: zone ? `Time in ${zone}` : "Time",
        cell: ({ execution_id: id, last_at, first_at, count: times }) => [
          id ? link("executions", id, dateTimeIn(last_at, zone)) : dateTimeIn(last_at, zone),
          times > 1 &&
            html`<small>${plural(times, "time")} since ${dateTimeIn(first_at, zone)}</small>`,
        ],
      },
      { title: "Outcome", cell: (one) => badge(stateOf(one)) },
      {
        title: "Why",
        kind: "fill wrap muted below",
        cell: (one) =>
          reasonLine(reasons[one.execution_id ?? ""], {
            queue: job.queue,
            execution: one.execution_id,
          }) ?? explanation(one),
      },
      canBackfill(job) && {
        title: "Actions",
        kind: "actions",
        cell: (one) => runAgainButton(job, one, zone),
      },
    ]),
  );
}
