/** Loads queues, and explains why their due executions are not running. */

import { get, path } from "../../lib/api.js";
import { count, duration } from "../../lib/format.js";
import { now } from "../../lib/time.js";

/**
 * `waitedMs` is the wait of the oldest due execution when the queue was loaded. It does not grow
 * while the page is frozen or disconnected, which would make a healthy queue look stuck.
 * @typedef {Api.QueueDetails & {waitedMs: number | null}} Queue
 * @typedef {{queues: Queue[], cursor: string | null}} QueuePage
 */

/** Below this, an execution may just be on its way to a worker. */
const NOTICEABLE_MS = 1_000;

/** @param {Api.QueueDetails} queue */
function withWait(queue) {
  const dueMs = queue.oldest_due_ms;
  return { ...queue, waitedMs: dueMs === null ? null : Math.max(now() - dueMs, 0) };
}

/** @param {string} name */
export async function getQueue(name) {
  return withWait(await get(path`v1/queues/${name}`));
}

/** @param {import("../../lib/api.js").Query} query */
export async function getQueues(query) {
  /** @type {Api.QueueList} */
  const { queues, cursor } = await get("v1/queues", query);
  return { queues: queues.map(withWait), cursor };
}

/** @param {Api.RateLimit} limit */
export function rateText({ executions, per_ms: perMs = 1_000 }) {
  return `${count(executions)} per ${duration(perMs).replace(/^1 (\w+)$/, "$1")}`;
}

/**
 * Returns null if nothing waits. `stuck` means that waiting longer will not help.
 * @param {Queue} queue
 */
export function whyWaiting(queue) {
  if (!queue.ready) return null;
  const limits = {
    paused: "The queue is paused",
    max_concurrency: `At its limit of ${count(queue.max_concurrency)} running`,
    max_concurrency_per_key: `At its limit of ${count(queue.max_concurrency_per_key)} running per key`,
    rate_limit: `At its rate limit of ${queue.rate_limit && rateText(queue.rate_limit)}`,
  };
  const [limit] = queue.held_back_by ?? [];
  if (limit) return { text: limits[limit], stuck: false };
  if ((queue.waitedMs ?? 0) < NOTICEABLE_MS) return null;
  if (!queue.waiting_claims && !queue.leased) return { text: "No worker is claiming", stuck: true };
  const tasks = Object.keys(queue.waiting_for_worker ?? {});
  if (tasks.length)
    return { text: `No worker has the task ${tasks.slice(0, 3).join(", ")}`, stuck: true };
  if (queue.waiting_claims) {
    return {
      text: "The idle workers do not match, or an earlier run must end first",
      stuck: false,
    };
  }
  return { text: "All workers are busy", stuck: false };
}
