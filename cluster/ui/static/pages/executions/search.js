/** Searches executions. The text and the filters are the API's parameters, and live in the address. */

import { dialogButton } from "../../components/actions.js";
import { nameField } from "../../components/completion.js";
import { choice, field, filterForm } from "../../components/forms.js";
import { notice, PageHeader } from "../../components/layout.js";
import { searchField } from "../../components/search-box.js";
import { link } from "../../components/values.js";
import { html } from "../../lib/html.js";
import { hrefWith } from "../../lib/router.js";
import { canSomewhere } from "../../lib/session.js";
import { fromInput, toInput } from "../../lib/time.js";
import { useState } from "../../vendor/preact-hooks.js";
import { RunningActions } from "../bulk/actions.js";
import { eraseMatchesButton } from "../bulk/erase.js";
import { bulkControls } from "../bulk/start.js";
import { runTaskDialog } from "../tasks/new-job.js";
import { StateCounts } from "./counts.js";
import { Matches } from "./matches.js";

/** @type {Record<"" | Exclude<Api.SearchState, "any">, string>} */
const STATES = {
  "": "Any state",
  finished: "Finished",
  succeeded: "Succeeded",
  dead: "Dead",
  cancelled: "Cancelled",
  skipped: "Skipped",
  unfinished: "Not finished",
  scheduled: "Scheduled",
  suspended: "Suspended",
  paused: "Paused",
  parked: "Parked",
  retry: "Waiting to retry",
  leased: "Leased",
  running: "Running",
};
const MORE_FILTERS = {
  tenant: "Tenant",
  error_type: "Error type",
  worker: "Worker",
  tag: "Tag",
  job: "Job id",
  idempotency_key: "Idempotency key",
};
const TIME_FILTERS = { finished_after: "Finished after", finished_before: "Finished before" };
const EXAMPLES = [
  ["order=1042", "An argument"],
  ['customer.name="Jane Doe"', "A nested argument; quote a value that has spaces"],
  ["1042", "An id, a task, a tag, a key, or the value of any argument, at any depth"],
  ["connection refused", "Words of an error"],
  [
    "task:charge state:dead",
    "Filters: also tenant, queue, tag, key, id, workflow, worker, error and error_type",
  ],
];

/** @param {Record<string, string>} values */
function toParameters(values) {
  for (const name of Object.keys(TIME_FILTERS)) values[name] &&= fromInput(values[name]);
  return values;
}

function syntax() {
  return html`<details class="syntax">
    <summary>What can I search for?</summary>
    <dl>${EXAMPLES.map(([text, meaning]) => html`<dt><code>${text}</code></dt><dd>${meaning}</dd>`)}</dl>
    <p class="muted">Every term must match. Sensitive arguments cannot be searched.</p>
  </details>`;
}

/** @param {import("../../lib/router.js").Route} route */
export function ExecutionsPage({ query }) {
  const [expanded, setExpanded] = useState(false);
  const [submissions, setSubmissions] = useState(0);
  const more =
    expanded || Object.keys({ ...MORE_FILTERS, ...TIME_FILTERS }).some((name) => name in query);
  const hint = (/** @type {string} */ name) => ({
    placeholder: query[name] === "" ? "None" : null,
  });
  const fields = html`
    ${searchField(query.q, true)}
    ${choice("State", "state", query.state, STATES)}
    ${nameField("Task", "task", query.task, "tasks", hint("task"))}
    ${nameField("Queue", "queue", query.queue, "queues")}
    <div class="more" hidden=${!more}>
      ${Object.entries(MORE_FILTERS).map(([name, label]) => field(label, name, query[name], { ...hint(name), exact: name === "idempotency_key" }))}
      ${Object.entries(TIME_FILTERS).map(([name, label]) =>
        field(label, name, toInput(query[name] ?? ""), { type: "datetime-local", step: 1 }),
      )}
    </div>
    ${!more && html`<button type="button" onClick=${() => setExpanded(true)}>More filters</button>`}`;
  const { cursor, limit, ...filter } = query;
  const filtered = Object.keys(filter).length > 0;
  const workflow = /^wf-\d+$/.exec(query.q ?? "")?.[0];
  const help =
    filtered &&
    html`A value or a name must match as a whole.
      ${query.state && html` <a href=${hrefWith({ state: null })}>Search in any state</a>`}`;
  // With `q`, even an empty one, the node searches every state unless the text names one.
  const search = { q: "", ...filter };
  return html`
    <${PageHeader} title="Executions">
      ${canSomewhere("submit") && dialogButton("Run a task", "", runTaskDialog)}
    <//>
    <div class="stack" onSubmit=${() => setSubmissions(submissions + 1)}>
      ${filterForm(fields, toParameters)}${syntax()}
    </div>
    <${StateCounts} search=${filter} names=${STATES} />
    <${RunningActions} />
    ${workflow && notice("info", link("workflows", workflow, `Open workflow ${workflow}`))}
    <${Matches} key=${JSON.stringify([search, submissions])} query=${search} help=${help}
      title=${filtered ? "Matches" : "Unfinished, then recently finished"} controls=${[bulkControls(filter), eraseMatchesButton(filter)]} />`;
}
