/** The table in which every page lists executions. */

import { Card, empty, loaded } from "../../components/layout.js";
import { table } from "../../components/table.js";
import { tenantColumn } from "../../components/tenants.js";
import { ago, badge, taskName } from "../../components/values.js";
import { reasonLine, withWaitReasons } from "../../components/wait-reasons.js";
import { get } from "../../lib/api.js";
import { duration, words } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePoll } from "../../lib/polling.js";
import { href } from "../../lib/router.js";
import { now, toMs } from "../../lib/time.js";
import { dueAt, shownState } from "./waits.js";

/** @param {Api.AttemptView | undefined} attempt */
export function attemptMs(attempt) {
  if (!attempt) return null;
  const endMs = attempt.finished_at ? toMs(attempt.finished_at) : now();
  return Math.max(endMs - toMs(attempt.started_at ?? attempt.claimed_at), 0);
}

/**
 * Counts the attempts against the limit, with the one that is suspended.
 * @param {Api.ExecutionView} execution
 */
export function attemptsBegun({ attempts, attempts_used: used }) {
  return used + (attempts.at(-1)?.suspended ? 1 : 0);
}

/** @param {{error_type: string, message: string}} attempt */
export function errorText({ error_type, message }) {
  return [error_type, message].filter(Boolean).join(": ");
}

/**
 * The latest error, unless the execution has since succeeded or begun to wait.
 * @param {Api.ExecutionView} execution
 */
export function currentError({ state, attempts, waiting_for }) {
  const failed = state !== "succeeded" && !waiting_for && attempts.findLast(errorText);
  return failed ? errorText(failed) : "";
}

/**
 * Tells rows apart. A backfill has the id of the run that was skipped, but is another run.
 * @param {Api.FoundExecution} execution
 */
export function rowKey({ execution_id: id, origin }) {
  return `${id} ${origin}`;
}

/** @param {Api.FoundExecution} execution */
function identity({ execution_id: id, task, job_name, step }) {
  const name = task || job_name || step;
  return html`<a href=${href("executions", id)}>${taskName(name || id)}</a>${name && html`<small>${id}</small>`}`;
}

/**
 * @param {Api.FoundExecution} execution
 * @param {Api.WaitReason | undefined} whyItWaits
 */
function content(execution, whyItWaits) {
  const { execution_id, queue, summary, reason } = execution;
  const error = currentError(execution);
  const outcome = error || words(reason);
  return [
    summary && html`<code class="arguments">${summary}</code>`,
    outcome &&
      html`<small class=${error ? "problem bad" : null} title=${outcome}>${outcome}</small>`,
    reasonLine(whyItWaits, { queue, execution: execution_id }),
  ];
}

/**
 * @param {string} label
 * @param {Api.FoundExecution[]} executions
 * @param {(execution: Api.FoundExecution) => unknown} [checkbox] Selects a row.
 */
export function executionTable(label, executions, checkbox) {
  const unfinished = executions.filter((one) => !one.finished_at);
  return withWaitReasons(unfinished, (reasons) => render(label, executions, reasons, checkbox));
}

/**
 * @param {string} label
 * @param {Api.FoundExecution[]} executions
 * @param {import("../../components/wait-reasons.js").Reasons} reasons
 * @param {(execution: Api.FoundExecution) => unknown} [checkbox]
 */
function render(label, executions, reasons, checkbox) {
  const finished = executions.filter((one) => one.finished_at).length;
  const time = finished === executions.length ? "Finished" : finished ? "Finished or due" : "Due";
  return table(label, executions, rowKey, [
    {
      title: "Execution",
      kind: "execution",
      cell: (one) =>
        checkbox
          ? html`<div class="selectable">${checkbox(one)}<div>${identity(one)}</div></div>`
          : identity(one),
    },
    { title: "State", cell: (one) => badge(shownState(one)) },
    {
      title: "Arguments and error",
      kind: "fill below content",
      cell: (one) => content(one, one.finished_at ? undefined : reasons[one.execution_id]),
    },
    tenantColumn(executions, (one) => one.tenant),
    {
      title: "Queue and worker",
      kind: "optional place",
      cell: ({ queue, attempts }) => {
        const worker = attempts.at(-1)?.worker;
        return html`<span title=${queue}>${queue}</span><small title=${worker}>${worker}</small>`;
      },
    },
    {
      title: "Attempts",
      kind: "number optional",
      cell: (one) =>
        html`${attemptsBegun(one)} of ${one.max_attempts}${one.attempts.length > 0 && html`<small title="How long it last ran">${duration(attemptMs(one.attempts.at(-1)))}</small>`}`,
    },
    { title: time, kind: "when", cell: (one) => ago(one.finished_at ?? dueAt(one)) },
  ]);
}

/**
 * A card with the first executions that match a filter.
 * @param {{title: string, filter: import("../../lib/api.js").Query}} props
 */
export function LatestExecutions({ title, filter }) {
  /** @type {import("../../lib/polling.js").Polled<Api.SearchPage>} */
  const polled = usePoll(
    () => get("v1/history/executions", { ...filter, limit: 10 }),
    [filter],
    5_000,
  );
  const all = html`<a href=${href("executions", "", filter)}>Search all</a>`;
  return html`<${Card} title=${title} aside=${all}>
    ${loaded(polled, ({ executions, cursor }) => {
      if (executions.length) return executionTable(title, executions);
      return cursor ? empty("No match so far", '"Search all" looks further.') : empty("None");
    })}
  <//>`;
}
