/** Dead letters, grouped by queue, task and error type, to retry or purge in bulk. */

import { dialogButton, formDialog, showDialog, toast } from "../components/actions.js";
import { nameField } from "../components/completion.js";
import { field, filterForm } from "../components/forms.js";
import { empty, historyNotice, loaded, PageHeader } from "../components/layout.js";
import { table } from "../components/table.js";
import { ago, taskName } from "../components/values.js";
import { get, messageOf, path, send } from "../lib/api.js";
import { count, plural } from "../lib/format.js";
import { html } from "../lib/html.js";
import { usePoll } from "../lib/polling.js";
import { href } from "../lib/router.js";
import { can, canSomewhere } from "../lib/session.js";
import { Store, useStore } from "../lib/store.js";
import { now, toMs } from "../lib/time.js";
import { LatestExecutions } from "./executions/results.js";

/** @typedef {{queue?: string, task?: string, error_type?: string, died_before?: number}} Selection */

const ACTIONS = {
  Retry: {
    route: "replay",
    done: "Retried",
    effect: "They run again with a new budget of attempts, and keep their history.",
  },
  Purge: {
    route: "purge",
    done: "Purged",
    effect: "They are deleted, also from the history. This cannot be undone.",
  },
};
const VERBS = /** @type {const} */ (["Retry", "Purge"]);

/** @param {string} [queue] */
function verbsIn(queue) {
  return VERBS.filter((verb) => can(verb === "Purge" ? "admin" : "operate", queue));
}

/** @param {import("../lib/router.js").Route} route */
export function DeadLettersPage({ query: { queue, task, error_type } }) {
  const filter = { queue, task, error_type };
  /** @type {import("../lib/polling.js").Polled<Api.DeadGroups>} */
  const polled = usePoll(() => get("v1/dead/groups", { ...filter, limit: 100 }), [filter], 5_000);
  const total = polled.data?.total;
  return html`
    <${PageHeader} title="Dead letters" subtitle=${total ? `${plural(total, "execution")} failed for good` : null}>
      ${Boolean(total) && verbsIn(queue).map((verb) => html`<button type="button" onClick=${() => confirmAll(verb, filter)}>${verb} all</button>`)}
    <//>
    ${filterForm([nameField("Task", "task", task, "tasks"), nameField("Queue", "queue", queue, "queues"), field("Error type", "error_type", error_type)])}
    ${historyNotice(polled.data?.history)}
    <div class="card">${loaded(polled, (list) => (list.groups.length ? groupTable(list) : noGroups(filter)))}</div>
    ${Boolean(total) && html`<${LatestExecutions} title="Latest dead letters" filter=${{ ...filter, state: "dead" }} />`}`;
}

/** @param {Selection} filter */
function noGroups(filter) {
  return Object.values(filter).some((value) => value !== undefined)
    ? empty("No dead letters match", "Each filter must match the whole value.")
    : empty("No dead letters", "An execution appears here when its last attempt has failed.");
}

/** @param {Api.DeadGroups} list */
function groupTable({ groups, total }) {
  const filterOf = (/** @type {Api.DeadGroup} */ { queue, task, error_type }) => ({
    queue,
    task,
    error_type,
  });
  const search = (/** @type {Api.DeadGroup} */ group) =>
    href("executions", "", { state: "dead", ...filterOf(group) });
  const controls = (/** @type {Api.DeadGroup} */ group) =>
    verbsIn(group.queue).map((verb) =>
      dialogButton(verb, `${group.task || group.queue} ${group.error_type}`, () =>
        // The time limit spares those that die after the user has seen the count.
        bulkDialog(
          verb,
          { ...filterOf(group), died_before: toMs(group.last_died_at) + 1 },
          group.count,
        ),
      ),
    );
  const others = total - groups.reduce((sum, group) => sum + group.count, 0);
  return [
    table("Dead letters", groups, search, [
      {
        title: "Task",
        cell: (group) =>
          html`<a href=${search(group)}>${taskName(group.task || "No task")}</a><small>${group.queue}</small>`,
      },
      {
        title: "Latest error",
        kind: "fill below",
        cell: (
          group,
        ) => html`<a class="line" href=${href("executions", group.latest_execution_id)}>${group.error_type || "No error type"}</a>
          <small title=${group.latest_message}>${group.latest_message}</small>`,
      },
      {
        title: "Count",
        kind: "number",
        cell: (group) => html`<strong>${count(group.count)}</strong>`,
      },
      { title: "First", kind: "number optional", cell: (group) => ago(group.first_died_at) },
      { title: "Last", kind: "number optional", cell: (group) => ago(group.last_died_at) },
      canSomewhere("operate") && { title: "Actions", kind: "actions", cell: controls },
    ]),
    others > 0 &&
      html`<p class="pager muted">${count(others)} more are in smaller groups. Use a filter to see them.</p>`,
  ];
}

/**
 * Counts the dead letters up to this moment, and asks for confirmation.
 * @param {keyof typeof ACTIONS} verb
 * @param {Selection} filter
 */
function confirmAll(verb, filter) {
  const selection = { ...filter, died_before: Math.round(now()) };
  get("v1/dead/groups", { ...selection, limit: 1 }).then(
    (/** @type {Api.DeadGroups} */ { total }) => showDialog(bulkDialog(verb, selection, total)),
    (error) => toast(messageOf(error), "bad"),
  );
}

/**
 * @param {keyof typeof ACTIONS} verb
 * @param {Selection} selection
 * @param {number} total
 */
function bulkDialog(verb, selection, total) {
  const { route, done, effect } = ACTIONS[verb];
  const moved = new Store(0);
  const amount = plural(total, "dead letter");
  async function submit() {
    let refused = 0;
    /** @type {string | null} */
    let cursor = null;
    do {
      /** @type {Api.DeadMoved} */
      const page = await send("POST", `v1/dead/${route}-matching`, { ...selection, cursor });
      if (page.warnings?.length) toast(page.warnings[0], "bad");
      moved.set(moved.value + page.moved);
      refused += page.matched - page.moved;
      cursor = page.cursor;
    } while (cursor);
    const report = `${done} ${plural(moved.value, "dead letter")}.`;
    if (!refused) return report;
    const steps = verb === "Retry" ? await workflowsOfSteps(selection) : [];
    const others = refused - steps.length;
    if (others > 0) toast(`${report} ${count(others)} could not be: open one to see why.`, "bad");
    else if (moved.value) toast(report);
    if (steps.length) showDialog(retryDialog(steps));
  }
  const scope = Object.entries({
    queue: selection.queue,
    task: selection.task,
    "error type": selection.error_type,
  })
    .filter(([, value]) => value !== undefined)
    .map(([name, value]) => (value ? `${name} ${value}` : `no ${name}`));
  return formDialog(
    { title: `${verb} ${amount}?`, confirm: `${verb} ${amount}`, danger: verb === "Purge", submit },
    html`<p>These are all dead letters${scope.length > 0 && ` with ${scope.join(", ")}`}. ${effect}</p>
      <${Progress} moved=${moved} total=${total} />`,
  );
}

/**
 * Returns the workflow's id for each selected dead letter that is a step.
 * @param {Selection} selection
 */
async function workflowsOfSteps(selection) {
  const ids = [];
  /** @type {string | null} */
  let cursor = null;
  do {
    /** @type {Api.ExecutionList} */
    const page = await get("v1/dead", {
      ...selection,
      cursor,
      limit: 1_000,
      consistency: "strong",
    });
    for (const { step, workflow_id } of page.executions) {
      if (step && workflow_id) ids.push(workflow_id);
    }
    cursor = page.cursor;
  } while (cursor);
  return ids;
}

/** @param {string[]} steps The workflow's id for each dead step. */
function retryDialog(steps) {
  const ids = [...new Set(steps)];
  const amount = plural(ids.length, "workflow");
  const tried = new Store(0);
  async function submit() {
    let retried = 0;
    const problems = [];
    for (const id of ids) {
      try {
        /** @type {Api.WorkflowChanged} */
        const { status, warnings } = await send("POST", path`v1/workflows/${id}/retry`);
        if (warnings?.length) toast(warnings[0], "bad");
        if (status === "changed") retried += 1;
        else problems.push(`Workflow ${id} has succeeded.`);
      } catch (error) {
        problems.push(messageOf(error));
      }
      tried.set(tried.value + 1);
    }
    const report = `Retried ${plural(retried, "workflow")}.`;
    if (!problems.length) return report;
    toast(`${report} ${count(problems.length)} could not be. ${problems[0]}`, "bad");
  }
  return formDialog(
    { title: `Retry ${amount}?`, confirm: `Retry ${amount}`, submit },
    html`<p>A step of a workflow cannot be retried alone, which left ${plural(steps.length, "dead letter")}.
        ${" "}A retry runs all steps of the workflow that did not succeed.</p>
      <${Progress} moved=${tried} total=${ids.length} />`,
  );
}

/** @param {{moved: Store<number>, total: number}} props */
function Progress({ moved, total }) {
  const done = useStore(moved);
  return (
    done > 0 && html`<p class="muted" role="status">${count(done)} of ${count(total)} done.</p>`
  );
}
