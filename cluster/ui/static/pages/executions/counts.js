/** How many of the matches of a search are in each state. Each count is a link to that state. */

import { get } from "../../lib/api.js";
import { count } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePoll } from "../../lib/polling.js";
import { href } from "../../lib/router.js";
import { now } from "../../lib/time.js";

/** @typedef {Record<string, string>} Filter */
/** @typedef {{amount: number, more?: boolean, period?: string}} Count */
/** @typedef {Record<string, Count>} Counts */

const UNFINISHED = ["scheduled", "retry", "suspended", "paused", "parked", "leased", "running"];
const FINISHED = ["succeeded", "dead", "cancelled", "skipped"];
const SHOWN_IF_ANY = ["paused", "parked", "leased", "skipped"];
const SAMPLE = 100;
/** The cluster's status lists no more queues than this. */
const QUEUES_IN_STATUS = 1_000;
const DAYS = 7;

/**
 * As in a search, an execution may have several states: a parked one is suspended and scheduled.
 * @param {Api.FoundExecution} execution
 * @param {string} name
 */
function hasState({ state, wait_state, waiting_for, parked }, name) {
  if (name === "suspended") return waiting_for;
  return name === "parked" ? parked : name === state || name === wait_state;
}

/**
 * Counts the first page of a search. `more` is set if there are further pages.
 * @param {Filter} filter
 * @param {string} state
 * @param {string[]} states
 * @returns {Promise<Counts>}
 */
async function sample(filter, state, states = [state]) {
  /** @type {Api.SearchPage} */
  const { executions, cursor } = await get("v1/history/executions", {
    ...filter,
    state,
    limit: SAMPLE,
  });
  const amount = (/** @type {string} */ name) =>
    executions.filter((one) => hasState(one, name)).length;
  return Object.fromEntries(states.map((name) => [name, { amount: amount(name), more: !!cursor }]));
}

/**
 * The queues know their totals, so those are exact.
 * @param {Filter} filter
 * @returns {Promise<Counts>}
 */
async function countUnfinished(filter) {
  if (filter.finished_after || filter.finished_before) return {};
  const counts = await sample(filter, "unfinished", UNFINISHED);
  if (!counts.scheduled.more || Object.keys(filter).some((name) => name !== "queue")) return counts;
  for (const state of ["retry", "paused", "parked", "leased", "running"])
    Object.assign(counts, await sample(filter, state));
  /** @type {Api.ClusterView} */
  const cluster = await get("v1/cluster");
  if (cluster.queues.length >= QUEUES_IN_STATUS) return counts;
  const queues = cluster.queues.filter(({ name }) => name === (filter.queue ?? name));
  const sum = (/** @type {"scheduled" | "suspended"} */ field) =>
    queues.reduce((total, queue) => total + (queue[field] ?? 0), 0);
  // A queue counts retries as scheduled.
  const scheduled = { amount: sum("scheduled") - counts.retry.amount };
  return {
    ...counts,
    ...(counts.retry.more ? {} : { scheduled }),
    suspended: { amount: sum("suspended") },
  };
}

/**
 * The statistics have the totals of each queue and task.
 * @param {Filter} filter
 * @returns {Promise<Counts>}
 */
async function countFinished(filter) {
  const counts = await sample(filter, "finished", FINISHED);
  if (!counts.dead.more || Object.keys(filter).some((name) => !["queue", "task"].includes(name)))
    return counts;
  const after = Math.round(now() - DAYS * 86_400_000);
  /** @type {[Api.Statistics, Api.DeadGroups] | undefined} */
  const found = await Promise.all([
    get("v1/history/statistics", { ...filter, after }),
    get("v1/dead/groups", { ...filter, limit: 1 }),
  ]).catch(() => undefined);
  const total = found?.[0].series[0]?.total;
  if (!found || !total) return counts;
  const recent = (amount = 0) => ({ amount, period: `in the last ${DAYS} days` });
  return {
    succeeded: recent(total.succeeded),
    dead: { amount: found[1].total },
    cancelled: recent(total.cancelled),
    skipped: recent(total.skipped),
  };
}

/**
 * Shows nothing if counting fails: the search below reports the same error.
 * @param {{search: Filter, names: Record<string, string>}} props
 */
export function StateCounts({ search: { state = "", q = "", ...others }, names }) {
  const text = q.replace(/(^|\s)state:\w+/gi, "").trim();
  const filter = text ? { ...others, q: text } : others;
  const current = /(?:^|\s)state:(\w+)/.exec(q.toLowerCase())?.[1] ?? state;
  const load = async () => ({
    ...(await countUnfinished(filter)),
    ...(await countFinished(filter)),
  });
  const { data = {} } = usePoll(load, [filter], text ? 30_000 : 10_000);
  /** @type {(entry: [string, Count]) => unknown} */
  const item = ([name, { amount, more, period }]) =>
    (amount > 0 || !SHOWN_IF_ANY.includes(name)) &&
    html`<a href=${href("executions", "", { ...filter, state: name })} title=${period}
      aria-current=${name === current}>
      ${names[name]} <b>${more && !amount ? "?" : `${count(amount)}${more ? "+" : ""}`}</b>
    </a>`;
  return html`<nav class="segments counts" aria-label="Counts">
    <a href=${href("executions", "", filter)} aria-current=${!current}>All</a>
    ${Object.entries(data).map(item)}
  </nav>`;
}
