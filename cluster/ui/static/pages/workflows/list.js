/** The list of workflows. */

import { choice, field, filterForm } from "../../components/forms.js";
import { empty, historyNotice, loaded, PageHeader } from "../../components/layout.js";
import { pager, table } from "../../components/table.js";
import { ago, badge, link, tags, toneOf } from "../../components/values.js";
import { getFullPage } from "../../lib/api.js";
import { count, duration } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePoll } from "../../lib/polling.js";
import { now, toMs } from "../../lib/time.js";

/** @type {Record<"" | Api.WorkflowState, string>} */
const STATES = {
  "": "Any",
  running: "Running",
  succeeded: "Succeeded",
  failed: "Failed",
  cancelled: "Cancelled",
};
/** @type {Api.EndedStateNameValues} */
const ENDED = ["succeeded", "dead", "cancelled", "skipped"];

/** @param {import("../../lib/router.js").Route} route */
export function WorkflowsPage({ query: { name, queue, state, job, cursor } }) {
  const filter = { name, queue, state, job, cursor, limit: 50 };
  /** @type {import("../../lib/polling.js").Polled<Api.WorkflowList>} */
  const polled = usePoll(
    () => getFullPage("v1/workflows", "workflows", filter),
    [filter],
    3_000,
    10,
  );
  return html`
    <${PageHeader} title="Workflows" />
    ${filterForm([field("Name", "name", name), field("Queue", "queue", queue), choice("State", "state", state, STATES)])}
    ${polled.data?.history?.state !== "off" && historyNotice(polled.data?.history)}
    <div class="card">${loaded(polled, (list) => [workflowTable(list.workflows), pager(list.cursor)])}</div>`;
}

/** @param {Api.WorkflowSummary} workflow */
export function stateBadges({ state, parked_steps: parked }) {
  return [badge(state), parked ? [" ", badge(`${count(parked)} parked`, "bad")] : null];
}

/** @param {Api.WorkflowSummary} workflow */
export function elapsed({ created_at, finished_at }) {
  return duration(Math.max(toMs(finished_at ?? now()) - toMs(created_at), 0));
}

/** @param {Api.WorkflowSummary} workflow */
export function progress(workflow) {
  const counts = workflow.step_counts;
  const total = Object.values(counts).reduce((sum, each) => sum + each, 0);
  const ended = ENDED.reduce((sum, state) => sum + (counts[state] ?? 0), 0);
  // Only the graph of a workflow tells its scheduled steps apart.
  const scheduled = "states" in workflow ? "scheduled" : "scheduled, suspended, paused or parked";
  const label = Object.entries(counts)
    .filter(([, each]) => each)
    .map(([state, each]) => `${count(each)} ${state === "scheduled" ? scheduled : state}`)
    .join(", ");
  return html`<div class="progress" title=${label}>
    <div role="img" aria-label=${label}>
      ${[...ENDED, "running"].map((state) => counts[state] && html`<i class=${toneOf(state)} style=${{ width: `${(100 * counts[state]) / total}%` }}></i>`)}
    </div>
    ${count(ended)} of ${count(total)}
  </div>`;
}

/** @param {Api.WorkflowSummary[]} workflows */
function workflowTable(workflows) {
  if (!workflows.length)
    return empty("No workflows", "A workflow is a graph of jobs that wait for each other.");
  return table("Workflows", workflows, (one) => one.workflow_id, [
    {
      title: "Workflow",
      kind: "fill",
      cell: ({ workflow_id: id, name }) =>
        html`${link("workflows", id, name || id)} <span class="muted">${name && id}</span>`,
    },
    { title: "State", kind: "wrap", cell: stateBadges },
    { title: "Steps", kind: "optional", cell: progress },
    { title: "Queues", kind: "optional", cell: (one) => tags(one.queues) },
    { title: "Started", kind: "number", cell: (one) => ago(one.created_at) },
    { title: "Duration", kind: "number optional", cell: elapsed },
  ]);
}
