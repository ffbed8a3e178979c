/** Loads and shows the executions that match a search. */

import { Card, empty, loaded } from "../../components/layout.js";
import { table } from "../../components/table.js";
import { ago, badge, link } from "../../components/values.js";
import { get } from "../../lib/api.js";
import { duration, words } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePoll } from "../../lib/polling.js";
import { href } from "../../lib/router.js";
import { now, toMs } from "../../lib/time.js";

/**
 * @param {import("../../lib/api.js").Query} query
 * @returns {import("../../lib/polling.js").Polled<Api.SearchPage>}
 */
export function useSearch(query) {
  return usePoll(() => get("v1/history/executions", query), [query], 5_000);
}

/** @param {Api.AttemptView | undefined} attempt */
export function attemptMs(attempt) {
  if (!attempt) return null;
  const endMs = attempt.finished_at ? toMs(attempt.finished_at) : now();
  return Math.max(endMs - toMs(attempt.started_at ?? attempt.claimed_at), 0);
}

/** @param {{error_type: string, message: string}} attempt */
export function errorText({ error_type, message }) {
  return [error_type, message].filter(Boolean).join(": ");
}

/** @param {Api.FoundExecution} execution */
function outcomeText({ state, attempts, reason }) {
  const last = attempts.findLast((attempt) => errorText(attempt));
  const text = state !== "succeeded" && last ? errorText(last) : words(reason);
  return html`<span class="muted" title=${text}>${text}</span>`;
}

/**
 * @param {Api.SearchPage} page
 * @param {string} [help] Shown if nothing matches.
 */
export function resultTable({ executions, cursor }, help) {
  if (!executions.length) {
    return empty(
      cursor ? "No match so far" : "No executions match",
      cursor ? "The next page searches further back." : help,
    );
  }
  const finished = executions.some((one) => one.finished_at);
  return table("Executions", executions, (one) => one.execution_id, [
    {
      title: "Execution",
      cell: (one) =>
        link(
          "executions",
          one.execution_id,
          one.task || one.job_name || one.step || one.execution_id,
        ),
    },
    { title: "State", cell: (one) => badge(one.state) },
    { title: "Queue", kind: "optional", cell: (one) => one.queue },
    { title: finished ? "Finished" : "Due", cell: (one) => ago(one.finished_at ?? one.due_at) },
    {
      title: "Duration",
      kind: "number optional",
      cell: (one) => duration(attemptMs(one.attempts.at(-1))),
    },
    {
      title: "Attempts",
      kind: "number optional",
      cell: (one) => `${one.attempts_used} of ${one.max_attempts}`,
    },
    { title: "Worker", kind: "optional", cell: (one) => one.attempts.at(-1)?.worker },
    { title: "Error", kind: "fill optional", cell: outcomeText },
  ]);
}

/** @param {{filter: Record<string, string>}} props */
export function RecentExecutions({ filter }) {
  const all = html`<a href=${href("executions", "", filter)}>Search all</a>`;
  return html`<${Card} title="Recently finished" aside=${all}>
    ${loaded(useSearch({ ...filter, limit: 10 }), resultTable)}
  <//>`;
}
