/** The page of one execution, and the redirect from a job to its page. */

import { Card, empty, facts, loaded, notice, PageHeader } from "../../components/layout.js";
import { reportedProgress } from "../../components/progress.js";
import { tenantLink } from "../../components/tenants.js";
import { badge, jsonBlock, link, tags, timestamp } from "../../components/values.js";
import { reasonNotice, withWaitReasons } from "../../components/wait-reasons.js";
import { get, path } from "../../lib/api.js";
import { batchLimits, duration, words } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePoll } from "../../lib/polling.js";
import { href } from "../../lib/router.js";
import { can } from "../../lib/session.js";
import { dateTime, dateTimeIn } from "../../lib/time.js";
import { useEffect } from "../../vendor/preact-hooks.js";
import { JobAudit } from "../audit.js";
import { limitLinks } from "../limits/limits.js";
import { payloadDetails } from "../tasks/arguments.js";
import { attemptDetails, attemptSummary, attemptTimeline, droppedAttempts } from "./attempts.js";
import { Checkpoints, UnreadMessages } from "./checkpoints.js";
import { executionControls } from "./controls.js";
import { parkedCard } from "./parked.js";
import { HOW_TASKS_STOP } from "./run-actions.js";
import { StepTimeline } from "./step-timeline.js";
import { Streams } from "./streams.js";
import { shownState, waitList } from "./waits.js";

/** @import {Route} from "../../lib/router.js" */
/** @import {Polled} from "../../lib/polling.js" */

/** @param {Route} route */
export function ExecutionPage({ id }) {
  /** @type {Polled<Api.ExecutionView>} */
  const polled = usePoll(() => get(path`v1/executions/${id}`), [id], 2_000);
  const execution = polled.data;
  const jobId = execution?.job_id;
  /** @type {Polled<Api.JobView | undefined>} */
  const job = usePoll(async () => jobId && get(path`v1/jobs/${jobId}`), [jobId], 10_000);
  const isRun = Boolean(job.data?.timetable);
  /** @type {Polled<Api.FoundExecution | undefined>} */
  const run = usePoll(async () => (isRun ? findRun(id, jobId) : undefined), [id, isRun], 10_000);
  return html`
    <${PageHeader} title=${execution?.task || job.data?.timetable?.name || "Execution"}
      parent=${["executions", "Executions"]} status=${execution && badge(shownState(execution))} subtitle=${id}>
      ${execution && executionControls(execution, job.data)}
    <//>
    ${loaded(polled, (found) => details(found, job, run.data))}`;
}

/**
 * A schedule may have been edited since its run. A search has the definition that it ran with.
 * @param {string | undefined} id
 * @param {string | undefined} job
 */
async function findRun(id, job) {
  if (!can("read")) return undefined;
  /** @type {Api.SearchPage} */
  const page = await get("v1/history/executions", { text: id, job });
  return page.executions.find((one) => one.execution_id === id);
}

/**
 * @param {Api.ExecutionView} execution
 * @param {Polled<Api.JobView | undefined>} job
 * @param {Api.FoundExecution | undefined} run
 */
function details(execution, job, run) {
  const {
    execution_id: id,
    attempts,
    finished_at,
    state,
    checkpoints = 0,
    internal_records = 0,
    unread_messages = 0,
  } = execution;
  const waits = state === "scheduled" || state === "retry" || Boolean(execution.waiting_for);
  const mayDiffer = !run && job.data?.timetable && job.data.version > 1;
  const payloadTitle = mayDiffer ? "Arguments of the schedule now" : "Arguments";
  return html`
    ${execution.cancel_requested && !finished_at && notice("warning", cancelling(execution))}
    ${execution.warnings?.map((text) => notice("warning", text))}
    ${execution.paused && notice("warning", pausing(execution.paused, waits))}
    ${!finished_at && withWaitReasons([execution], (reasons) => waiting(execution, reasons[id]))}
    ${execution.parked && parkedCard(execution, execution.parked)}
    <div class="card body">${summary(execution, job.data, run)}</div>
    ${checkpoints > 0 && html`<${StepTimeline} key="timeline ${id}" execution=${execution} />`}
    ${execution.streams && html`<${Streams} key="streams ${id}" execution=${execution} />`}
    ${checkpoints + internal_records > 0 && html`<${Checkpoints} key="checkpoints ${id}" execution=${execution} />`}
    ${unread_messages > 0 && html`<${UnreadMessages} key="messages ${id}" execution=${execution} />`}
    <${Card} title=${attempts.some((one) => one.resumption) ? "Attempts and resumptions" : "Attempts"}>
      ${droppedAttempts(execution)}
      ${attempts.length ? !checkpoints && html`<div class="body">${attemptTimeline(execution)}</div>` : empty("No attempt has started")}
      ${attempts.toReversed().map((attempt, place) => attemptDetails(attempt, place === 0))}
    <//>
    <div class="columns">
      <${Card} title=${payloadTitle}>
        ${loaded(job, (found) => html`<div class="body">${payloadDetails((run ?? found)?.payload)}</div>`)}
      <//>
      <${Card} title="Result"><div class="body">${result(execution)}</div><//>
    </div>
    ${can("read") && html`<${JobAudit} key="audit ${id}" job=${execution.job_id} />`}`;
}

/**
 * @param {Api.ExecutionView} execution
 * @param {Api.JobView | undefined} job
 * @param {Api.FoundExecution | undefined} run
 */
function summary(execution, job, run) {
  const { job_id, workflow_id, origin, queue, tenant } = execution;
  const latest = execution.attempts.at(-1);
  const inProgress = latest?.outcome === "open" || (latest?.suspended && !execution.finished_at);
  const call = /** @type {{ ending?: { execution_id?: string } } | undefined} */ (job?.payload);
  const ended = job?.task && call?.ending?.execution_id;
  return facts([
    ["Progress", inProgress && reportedProgress(latest.progress)],
    ["Queue", link("queues", queue)],
    ["Tenant", tenantLink(tenant)],
    job?.timetable
      ? ["Schedule", link("schedules", job_id, job.timetable.name ?? job_id)]
      : ["Job", job_id],
    [
      execution.step ? "Workflow step" : "Workflow",
      workflow_id &&
        html`<a href=${href("workflows", workflow_id, { step: execution.step })}>${execution.step ?? workflow_id}</a>`,
    ],
    ["Continues", execution.continued_from && link("executions", execution.continued_from)],
    ["Called by", execution.parent_id && link("executions", execution.parent_id)],
    ["Reacts to", ended && link("executions", ended)],
    ["On end", job?.on_end?.task],
    ["Started by", origin !== "timetable" && origin],
    ["Reason", words(execution.reason)],
    ["Attempts", attemptSummary(execution)],
    ["Run for", runTime(execution.scheduled_at, execution.time_zone)],
    ["Previous success", runTime(execution.previous_success_at, execution.time_zone)],
    [job?.debounce ? "First submitted" : "Scheduled for", timestamp(execution.nominal_at)],
    ["Debounce", job?.debounce?.delay_ms && duration(job.debounce.delay_ms)],
    ["Debounce key", job?.debounce?.key],
    ["Waits for job", job?.waits_for],
    ["Finished", timestamp(execution.finished_at)],
    ["Expires", timestamp(execution.expires_at)],
    ["Deadline", timestamp(execution.deadline_at)],
    ["Priority", run?.priority ?? job?.priority],
    ["Timeout", job?.timeout_ms && duration(job.timeout_ms)],
    ["Idempotency key", job?.idempotency_key],
    ["Partition key", job?.partition_key],
    ["Concurrency key", job?.concurrency_key],
    ["Limits", limitLinks(job?.limits)],
    ["Batch", job?.batch && batchLimits(job.batch)],
    ["Batch key", job?.batch?.key],
    ["Pinned to", execution.pinned_to],
    ["Requires", tags(job?.requires)],
    ["Tags", tags((run ?? job)?.tags)],
  ]);
}

/**
 * In the schedule's zone, where it may be another day than in the chosen zone.
 * @param {string | null | undefined} at
 * @param {string | null | undefined} timeZone
 */
function runTime(at, timeZone) {
  return at && timeZone ? `${dateTimeIn(at, timeZone)} ${timeZone}` : timestamp(at);
}

/**
 * Only a success has a result, which may be null.
 * @param {Api.ExecutionView} execution
 */
function result(execution) {
  if (execution.state === "succeeded") return jsonBlock("Result", execution.result);
  const text = execution.finished_at ? "It ended without a result." : "It has not finished yet.";
  return html`<p class="muted">${text}</p>`;
}

/** @param {Api.ExecutionView} execution */
function cancelling({ cleanup_until_at, parked }) {
  if (parked && cleanup_until_at) return "It was cancelled, and cleans up once it is not parked.";
  if (!cleanup_until_at) return html`Its worker was asked to stop. ${HOW_TASKS_STOP}`;
  return `It was cancelled, and may clean up until ${dateTime(cleanup_until_at)}.`;
}

/**
 * @param {Api.Paused} paused
 * @param {boolean} waits
 */
function pausing({ since_at, reason }, waits) {
  const since = `Paused since ${dateTime(since_at)}${reason && `: ${reason}`}.`;
  return waits ? since : `${since} It runs until its next checkpoint or the end of this attempt.`;
}

/**
 * @param {Api.ExecutionView} execution
 * @param {Api.WaitReason | undefined} reason
 */
function waiting(execution, reason) {
  const { execution_id: id, queue, due, parked, waiting_for: waits } = execution;
  // The reason names one call at most.
  const isNamed = waits?.length === 1 && (!reason || reason.text.includes(waits[0].text ?? ""));
  return [
    reason && reasonNotice(reason, { queue, execution: id }),
    waits && !isNamed && !due && !parked && notice("info", waitList(waits)),
  ];
}

/**
 * Finds the page of a job: its schedule, or its only execution.
 * @param {string} id
 */
async function pageOfJob(id) {
  /** @type {Api.JobView} */
  const job = await get(path`v1/jobs/${id}`);
  if (job.timetable) return href("schedules", id);
  const search = { job: id, state: job.state === "active" ? "unfinished" : null };
  /** @type {Api.SearchPage} */
  const { executions } = await get("v1/history/executions", { ...search, limit: 1 });
  return executions.length
    ? href("executions", executions[0].execution_id)
    : href("executions", "", search);
}

/** @param {Route} route */
export function JobPage({ id }) {
  const polled = usePoll(() => pageOfJob(id), [id]);
  useEffect(() => {
    if (polled.data) location.replace(polled.data);
  }, [polled.data]);
  return html`<${PageHeader} title="Job ${id}" parent=${["executions", "Executions"]} />${loaded(polled, () => null)}`;
}
