/** Loads queues, with the wait of their oldest due execution, and says why jobs wait. */

import { notice } from "../../components/layout.js";
import { ApiError, get, path } from "../../lib/api.js";
import { count, duration } from "../../lib/format.js";
import { html } from "../../lib/html.js";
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

/**
 * Returns what holds up an execution; null if nothing does, or if it is gone.
 * @param {string} id
 * @returns {Promise<Api.WaitReason | null>}
 */
export async function getWaitReason(id) {
  try {
    return (await get(path`v1/executions/${id}/wait-reason`)).wait_reason;
  } catch (error) {
    if (error instanceof ApiError && error.status === 404) return null;
    throw error;
  }
}

/** @param {Api.WaitReason} reason */
export function reasonNotice({ stuck, severity, text, remedy }) {
  const calm = severity === "info" ? "info" : "warning";
  const advice = remedy?.split("`").map((part, at) => (at % 2 ? html`<code>${part}</code>` : part));
  return notice(
    stuck ? "bad" : calm,
    html`<strong>${stuck ? "Stuck" : "Held back"}.</strong> ${text}. ${advice && [advice, "."]}`,
  );
}

/** @param {Api.RateLimit} limit */
export function rateText({ executions, per_ms: perMs = 1_000 }) {
  return `${count(executions)} per ${duration(perMs).replace(/^1 (\w+)$/, "$1")}`;
}
