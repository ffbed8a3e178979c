/** The list of queues, and the page of one queue. */

import { PauseClusterButton } from "../../components/cluster-pause.js";
import { empty, facts, loaded, PageHeader } from "../../components/layout.js";
import { memoryUse } from "../../components/progress.js";
import { rangePicker, StatisticsCharts } from "../../components/statistics.js";
import { pager, table } from "../../components/table.js";
import { badge, link, tally } from "../../components/values.js";
import { reasonNotice } from "../../components/wait-reasons.js";
import { bytes, count, duration } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePoll } from "../../lib/polling.js";
import { href } from "../../lib/router.js";
import { canSomewhere } from "../../lib/session.js";
import { RunningActions } from "../bulk/actions.js";
import { emptyQueueButton } from "../bulk/start.js";
import { LatestExecutions } from "../executions/results.js";
import { queueControls } from "./controls.js";
import { getQueue, getQueues, rateText } from "./waiting.js";

/** @import {Route} from "../../lib/router.js" */
/** @import {Queue} from "./waiting.js" */

const NEAR_QUOTA = 0.9;

/** @param {Route} route */
export function QueuesPage({ query: { cursor } }) {
  const polled = usePoll(() => getQueues({ limit: 100, cursor }), [cursor]);
  return html`
    <${PageHeader} title="Queues"><${PauseClusterButton} /><//>
    <div class="card">${loaded(polled, (list) => [queueTable(list.queues, true), pager(list.cursor)])}</div>`;
}

/** @param {Queue} queue */
function limitsText(queue) {
  return [
    queue.max_concurrency && `${count(queue.max_concurrency)} at once`,
    queue.max_concurrency_per_key && `${count(queue.max_concurrency_per_key)} per key`,
    queue.rate_limit && rateText(queue.rate_limit),
    queue.max_pending && `${count(queue.max_pending)} pending`,
    queue.max_bytes && `${bytes(queue.max_bytes)} in memory`,
    queue.declared_by && `declared by ${queue.declared_by}`,
    queue.overridden?.length && "overridden",
  ]
    .filter(Boolean)
    .join(", ");
}

/** @param {Queue} queue */
function tallies({ name: queue, scheduled, suspended = 0, ready, leased, dead }) {
  const search = (/** @type {string} */ state) => href("executions", "", { queue, state });
  return {
    waiting: tally(scheduled, search("unfinished")),
    suspended: tally(suspended, search("suspended")),
    due: tally(ready),
    running: tally(leased),
    dead: tally(dead, href("dead", "", { queue }), "bad"),
  };
}

/**
 * @param {Queue[]} queues
 * @param {boolean} full Whether to include the limits and controls.
 */
export function queueTable(queues, full) {
  if (!queues.length) return empty("No queues", "A queue appears with its first job.");
  return table("Queues", queues, (queue) => queue.name, [
    { title: "Queue", kind: full ? "" : "fill", cell: (queue) => link("queues", queue.name) },
    { title: "State", cell: stateBadges },
    { title: "Waiting", kind: "number", cell: (queue) => tallies(queue).waiting },
    queues.some((queue) => queue.suspended) && {
      title: "Suspended",
      kind: "number",
      cell: (queue) => tallies(queue).suspended,
    },
    { title: "Due", kind: "number", cell: (queue) => tallies(queue).due },
    { title: "Oldest due", kind: "number optional", cell: (queue) => duration(queue.waitedMs) },
    { title: "Running", kind: "number", cell: (queue) => tallies(queue).running },
    full && { title: "Dead", kind: "number optional", cell: (queue) => tallies(queue).dead },
    full && {
      title: "Limits",
      kind: "optional",
      cell: (queue) => limitsText(queue) || html`<span class="muted">None</span>`,
    },
    full && { title: "Held back", kind: "fill wrap optional", cell: heldBack },
    full &&
      canSomewhere("operate") && {
        title: "Actions",
        kind: "actions optional",
        cell: queueControls,
      },
  ]);
}

/**
 * A queue is green only if it is known to deliver its due executions, and has room for more.
 * @param {Queue} queue
 */
function stateBadges(queue) {
  const { state, ready, wait_reason: reason } = queue;
  const isPaused = state === "paused" || queue.cluster_paused;
  const badges = [
    state !== "active" && badge(state),
    queue.cluster_paused && badge("cluster paused", "warning"),
    reason?.stuck && badge("stuck", "bad"),
    reason && !reason.stuck && !isPaused && badge("held back", "warning"),
    isNearQuota(queue) && badge("near quota", "warning"),
  ].filter(Boolean);
  if (!badges.length) return badge(state, ready === null ? "neutral" : "good");
  return badges.map((one) => [one, " "]);
}

/** @param {Queue} queue */
function isNearQuota({ scheduled, leased, used_bytes: used, max_pending, max_bytes }) {
  const shares = [
    (scheduled + leased) / (max_pending || Infinity),
    (used ?? 0) / (max_bytes || Infinity),
  ];
  return Math.max(...shares) >= NEAR_QUOTA;
}

/** @param {Queue} queue */
function heldBack(queue) {
  const reason = queue.wait_reason;
  return (
    reason && html`<span class="problem ${reason.stuck ? "bad" : "warning"}">${reason.text}</span>`
  );
}

/** @param {Route} route */
export function QueuePage({ id }) {
  const polled = usePoll(() => getQueue(id), [id]);
  const { data } = polled;
  return html`
    <${PageHeader} title=${id} parent=${["queues", "Queues"]} status=${data && stateBadges(data)}>
      ${data && [queueControls(data), emptyQueueButton(id)]}${rangePicker()}
    <//>
    <${RunningActions} />
    ${loaded(polled, queueDetails)}`;
}

/** @param {Queue} queue */
function queueDetails(queue) {
  const { waiting, suspended, due, running, dead } = tallies(queue);
  return html`
    ${queue.wait_reasons?.map((reason) => reasonNotice(reason, { queue: queue.name }))}
    <div class="card body">
      ${facts([
        ["Waiting", waiting],
        ["Suspended", queue.suspended ? suspended : null],
        ["Due", due],
        [
          "Waiting for limits",
          queue.waiting_for_limits ? tally(queue.waiting_for_limits, href("limits")) : null,
        ],
        ["Oldest due", duration(queue.waitedMs)],
        ["Running", running],
        ["Usable slots", tally(queue.usable_slots ?? null)],
        ["Dead letters", dead],
        ["Memory", memoryUse(queue.used_bytes, queue.max_bytes, isNearQuota(queue))],
        ["Limits", limitsText(queue) || "None"],
        ["History kept for", queue.archive_keep_ms && duration(queue.archive_keep_ms)],
      ])}
    </div>
    <${StatisticsCharts} queue=${queue.name} />
    <${LatestExecutions} title="Not finished" filter=${{ queue: queue.name, state: "unfinished" }} />
    <${LatestExecutions} title="Recently finished" filter=${{ queue: queue.name, state: "finished" }} />`;
}
