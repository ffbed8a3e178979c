/** Dead letters, grouped by queue, task and error type, to retry or purge in bulk. */

import { caveat, dialogButton, formDialog, showDialog } from "../components/actions.js";
import { nameField } from "../components/completion.js";
import { field, filterForm } from "../components/forms.js";
import { empty, historyNotice, loaded, PageHeader } from "../components/layout.js";
import { table } from "../components/table.js";
import { ago, taskName } from "../components/values.js";
import { get, getCurrent, getFullPage, send } from "../lib/api.js";
import { count, plural } from "../lib/format.js";
import { html } from "../lib/html.js";
import { usePoll } from "../lib/polling.js";
import { href } from "../lib/router.js";
import { can, canSomewhere } from "../lib/session.js";
import { Store, useStore } from "../lib/store.js";
import { toMs } from "../lib/time.js";
import { LatestExecutions } from "./executions/results.js";
import { retryAllDialog } from "./workflows/retry.js";

/** @typedef {{queue?: string, task?: string, error_type?: string, died_before?: number}} Selection */

const IDS_PER_REQUEST = 500;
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
      ${Boolean(total) && verbsIn(queue).map((verb) => dialogButton(`${verb} all`, "", () => allDialog(verb, filter)))}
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
function groupTable({ groups, total, history }) {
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
          history,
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
 * Counts the dead letters up to the latest. Its time is the cluster's, unlike this computer's clock.
 * @param {keyof typeof ACTIONS} verb
 * @param {Selection} filter
 */
async function allDialog(verb, filter) {
  /** @type {Api.ExecutionList} */
  const {
    executions: [latest],
  } = await getFullPage("v1/dead", "executions", { ...filter, limit: 1, consistency: "strong" });
  if (!latest?.finished_at) throw new Error("These dead letters are gone.");
  const selection = { ...filter, died_before: toMs(latest.finished_at) + 1 };
  /** @type {Api.DeadGroups} */
  const { total, history } = await getCurrent("v1/dead/groups", { ...selection, limit: 1 });
  return bulkDialog(verb, selection, total, history);
}

/**
 * @param {keyof typeof ACTIONS} verb
 * @param {Selection} selection
 * @param {number} total
 * @param {Api.HistoryStatus} history
 */
function bulkDialog(verb, selection, total, history) {
  const { route, done, effect } = ACTIONS[verb];
  const moved = new Store(0);
  const amount = plural(total, "dead letter");
  // After a failure, a second submit goes on from here.
  let matched = 0;
  let cursor = /** @type {string | null | undefined} */ (undefined);
  const deferred = /** @type {string[]} */ ([]);
  async function submit() {
    // Pages go from new to old, but the newest payload of a debounce key must run last.
    const prefer = { Prefer: "debounced=deferred" };
    while (cursor !== null) {
      /** @type {Api.DeadMoved} */
      const page = await send(
        "POST",
        `v1/dead/${route}-matching`,
        { ...selection, cursor },
        prefer,
      );
      moved.set(moved.value + page.moved);
      matched += page.matched;
      deferred.unshift(...(page.deferred ?? []).toReversed());
      cursor = page.cursor;
    }
    while (deferred.length) {
      const execution_ids = deferred.slice(0, IDS_PER_REQUEST);
      /** @type {Api.ReplayAnswers} */
      const { results } = await send("POST", "v1/dead/replay", { execution_ids });
      moved.set(moved.value + results.filter((one) => one.status === "replayed").length);
      deferred.splice(0, IDS_PER_REQUEST);
    }
    const report = `${done} ${plural(moved.value, "dead letter")}.`;
    const refused = matched - moved.value;
    const steps = refused && verb === "Retry" ? await workflowsOfSteps(selection) : [];
    if (steps.length) showDialog(await retryAllDialog(steps));
    const others = refused - steps.length;
    if (others > 0) return caveat(`${report} ${count(others)} could not be: open one to see why.`);
    if (matched < total) return caveat(`${report} ${count(total - matched)} no longer matched.`);
    return moved.value ? report : undefined;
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
      ${history.state !== "off" && historyNotice(history)}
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

/** @param {{moved: Store<number>, total: number}} props */
function Progress({ moved, total }) {
  const done = useStore(moved);
  return (
    done > 0 && html`<p class="muted" role="status">${count(done)} of ${count(total)} done.</p>`
  );
}
