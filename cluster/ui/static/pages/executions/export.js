/** The buttons that download the listed executions. */

import { downloadCsv, downloadLines } from "../../lib/downloads.js";
import { html } from "../../lib/html.js";
import { isObject } from "../../lib/json.js";
import { maskedArguments } from "../tasks/arguments.js";
import { attemptsBegun, currentError } from "./results.js";

/** A job with more arguments has them in one cell. */
const MAX_COLUMNS = 50;

/** @param {Api.FoundExecution} execution */
function rowOf(execution) {
  const { execution_id, job_id, task, queue, state, due_at, finished_at, tags, result } = execution;
  const values = maskedArguments(execution.payload);
  const hasColumns = isObject(values) && Object.keys(values).length <= MAX_COLUMNS;
  const named = hasColumns ? Object.entries(values) : [];
  return {
    execution_id,
    job_id,
    task,
    queue,
    tenant: execution.tenant,
    state,
    attempts: attemptsBegun(execution),
    due_utc: new Date(due_at),
    finished_utc: finished_at && new Date(finished_at),
    tags: tags?.join(", "),
    error: currentError(execution),
    result,
    ...(!hasColumns && { payload: values }),
    ...Object.fromEntries(named.map(([name, value]) => [`args.${name}`, value])),
  };
}

/** @param {Api.FoundExecution[]} rows */
export function exportButtons(rows) {
  const csv = () => downloadCsv(rows.map(rowOf), "executions");
  const lines = () => downloadLines(rows, "executions");
  return html`<button type="button" title="Download the rows below for a spreadsheet" onClick=${csv}>Export CSV</button>
    <button type="button" title="Download the rows below as JSON Lines" onClick=${lines}>Export JSON</button>`;
}
