/** Loads queues, with the wait of their oldest due execution. */

import { get, path } from "../../lib/api.js";
import { count, exactDuration } from "../../lib/format.js";
import { now } from "../../lib/time.js";

/**
 * `waitedMs` is the wait of the oldest due execution when the queue was loaded. It does not grow
 * while the page is frozen or disconnected, which would make a healthy queue look stuck.
 * @typedef {Api.QueueDetails & {waitedMs: number | null}} Queue
 * @typedef {{queues: Queue[], cursor: string | null}} QueuePage
 */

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
export function rateText({ executions, per_ms: perMs = 1_000, burst }) {
  const rate = `${count(executions)} per ${exactDuration(perMs).replace(/^1 /, "")}`;
  return burst ? `${rate}, burst ${count(burst)}` : rate;
}
