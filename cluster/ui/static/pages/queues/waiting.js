/** Explains why a queue's due executions are not running. */

import { count, duration } from "../../lib/format.js";
import { now } from "../../lib/time.js";

/** Below this, an execution may just be on its way to a worker. */
const NOTICEABLE_MS = 1_000;

/**
 * How long the oldest due execution has waited.
 * @param {Api.QueueDetails} queue
 */
export function waitedMs({ oldest_due_ms: dueMs }) {
  return dueMs === null ? null : Math.max(now() - dueMs, 0);
}

/** @param {Api.RateLimit} limit */
export function rateText({ executions, per_ms: perMs = 1_000 }) {
  return `${count(executions)} per ${duration(perMs).replace(/^1 (\w+)$/, "$1")}`;
}

/**
 * Returns null if nothing waits. `stuck` means that waiting longer will not help.
 * @param {Api.QueueDetails} queue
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
  if ((waitedMs(queue) ?? 0) < NOTICEABLE_MS) return null;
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
