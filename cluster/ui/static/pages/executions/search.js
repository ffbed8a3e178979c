/** Searches executions. The filters are the API's parameters, and live in the address. */

import { dialogButton } from "../../components/actions.js";
import { choice, field, filterForm, formValues } from "../../components/forms.js";
import { historyNotice, loaded, notice, PageHeader } from "../../components/layout.js";
import { pager } from "../../components/table.js";
import { html } from "../../lib/html.js";
import { href, navigate } from "../../lib/router.js";
import { can } from "../../lib/session.js";
import { fromInput, toInput } from "../../lib/time.js";
import { useState } from "../../vendor/preact-hooks.js";
import { runTaskDialog } from "../tasks/new-job.js";
import { resultTable, useSearch } from "./results.js";

const STATES = {
  "": "Finished",
  succeeded: "Succeeded",
  dead: "Dead",
  cancelled: "Cancelled",
  skipped: "Skipped",
  unfinished: "Not finished",
  scheduled: "Scheduled",
  retry: "Waiting to retry",
  leased: "Leased",
  running: "Running",
};
const MAIN_FILTERS = { task: "Task", queue: "Queue", error_type: "Error type" };
const MORE_FILTERS = {
  worker: "Worker",
  tag: "Tag",
  job: "Job id",
  idempotency_key: "Idempotency key",
};
const TIME_FILTERS = { finished_after: "Finished after", finished_before: "Finished before" };

/** @param {Record<string, string>} values */
function withTimestamps(values) {
  for (const name of Object.keys(TIME_FILTERS)) values[name] &&= fromInput(values[name]);
  return values;
}

/** @param {Record<string, string>} query */
function helpIfEmpty(query) {
  return [
    Object.keys({ ...MAIN_FILTERS, ...MORE_FILTERS }).some((name) => query[name]) &&
      "Each filter must match the whole value.",
    !query.state && 'For those that are waiting or running, choose the state "Not finished".',
  ]
    .filter(Boolean)
    .join(" ");
}

/** @param {SubmitEvent} event */
function openById(event) {
  event.preventDefault();
  const id = formValues(event).id.trim();
  if (/^\d+$/.test(id)) navigate(href("jobs", id));
  else if (id) navigate(href(id.startsWith("wf-") ? "workflows" : "executions", id));
}

/** @param {import("../../lib/router.js").Route} route */
export function ExecutionsPage({ query }) {
  const [expanded, setExpanded] = useState(false);
  const more =
    expanded || Object.keys({ ...MORE_FILTERS, ...TIME_FILTERS }).some((name) => name in query);
  const polled = useSearch({ limit: 50, ...query });
  const textFields = (/** @type {Record<string, string>} */ labels) =>
    Object.entries(labels).map(([name, label]) =>
      field(label, name, query[name], { placeholder: query[name] === "" ? "None" : null }),
    );
  const fields = html`
    ${choice("State", "state", query.state, STATES)}
    ${textFields(MAIN_FILTERS)}
    <div class="more" hidden=${!more}>
      ${textFields(MORE_FILTERS)}
      ${Object.entries(TIME_FILTERS).map(([name, label]) =>
        field(label, name, toInput(query[name] ?? ""), { type: "datetime-local", step: 1 }),
      )}
    </div>
    ${!more && html`<button type="button" onClick=${() => setExpanded(true)}>More filters</button>`}`;
  return html`
    <${PageHeader} title="Executions">
      <form class="controls" onSubmit=${openById}>
        <input name="id" aria-label="Execution or job id" placeholder="Execution or job id" autocomplete="off" />
        <button>Open</button>
      </form>
      ${can("submit") && dialogButton("Run a task", "", runTaskDialog)}
    <//>
    ${filterForm(fields, withTimestamps)}
    ${historyNotice(polled.data?.history)}
    ${polled.data?.warnings?.map((warning) => notice("warning", warning))}
    <div class="card">${loaded(polled, (page) => [resultTable(page, helpIfEmpty(query)), pager(page.cursor)])}</div>`;
}
