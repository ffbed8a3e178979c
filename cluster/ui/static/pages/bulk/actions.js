/** The running and recent bulk actions, and the page of one. They run on the leader, not here. */

import { actionButton, caveat } from "../../components/actions.js";
import { Card, empty, facts, loaded, notice, PageHeader } from "../../components/layout.js";
import { reportedProgress } from "../../components/progress.js";
import { table } from "../../components/table.js";
import { ago, badge, link, timestamp } from "../../components/values.js";
import { get, messageOf, path, send } from "../../lib/api.js";
import { count } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePoll } from "../../lib/polling.js";
import { href } from "../../lib/router.js";
import { can, canSomewhere } from "../../lib/session.js";
import { exceptions, filterTags, KINDS } from "./reports.js";

const TONES = /** @type {const} */ ({
  running: "busy",
  finished: "good",
  stopped: "warning",
  failed: "bad",
});

/** @returns {import("../../lib/polling.js").Polled<Api.BulkActionList>} */
function useActions() {
  return usePoll(() => get("v1/bulk"), []);
}

/** @param {Api.BulkAction} action */
function nameOf({ action, of_parked, to_queue, filter }) {
  if (action === "empty") return `Empty queue ${filter.queue}`;
  return to_queue ? `Move to ${to_queue}` : KINDS[of_parked ?? action].name;
}

/** @param {Api.BulkAction} action */
function outcome({ action, of_parked, matched, changed }) {
  const others = matched > changed ? `, ${count(matched - changed)} left alone` : "";
  return `${count(changed)} ${KINDS[of_parked ?? action].done}${others}`;
}

/** @param {Api.BulkAction} action */
function stopButton({ bulk_id: id, state, filter }) {
  async function stop() {
    /** @type {Api.BulkAction} */
    const ended = await send("POST", path`v1/bulk/${id}/stop`);
    return ended.state === "stopped"
      ? "Stopped the bulk action."
      : caveat(`It had already ${ended.state}.`);
  }
  return (
    state === "running" &&
    can("operate", String(filter.queue ?? "")) &&
    actionButton("Stop", `bulk action ${id}`, stop)
  );
}

/** A notice for each running action. */
export function RunningActions() {
  return useActions()
    .data?.actions.filter((one) => one.state === "running")
    .map((one) =>
      notice("info", html`A bulk action is running: ${link("bulk", one.bulk_id, nameOf(one))}`),
    );
}

export function BulkActionsPage() {
  return html`
    <${PageHeader} title="Bulk actions" />
    <div class="card">${loaded(useActions(), ({ actions }) => actionTable(actions))}</div>`;
}

/** @param {Api.BulkAction[]} actions */
function actionTable(actions) {
  if (!actions.length) {
    return empty(
      "No bulk actions",
      html`With the role operate, you can cancel, run, retry or move all that a <a href=${href("executions")}>search</a> finds.`,
    );
  }
  return table("Bulk actions", actions, (one) => one.bulk_id, [
    {
      title: "Action",
      cell: (one) =>
        html`${link("bulk", one.bulk_id, nameOf(one))}<small>${one.key_name && `by ${one.key_name}`}</small>`,
    },
    { title: "State", cell: (one) => badge(one.state, TONES[one.state]) },
    { title: "Filter", kind: "fill wrap below", cell: (one) => filterTags(one.filter) },
    { title: "Result", kind: "below", cell: outcome },
    { title: "Started", kind: "when", cell: (one) => ago(one.started_at) },
    canSomewhere("operate") && { title: "Actions", kind: "actions", cell: stopButton },
  ]);
}

/** @param {import("../../lib/router.js").Route} route */
export function BulkActionPage({ id }) {
  /** @type {import("../../lib/polling.js").Polled<Api.BulkAction>} */
  const polled = usePoll(
    // A follower may not have applied an action that has just started.
    async (last) =>
      last && last.state !== "running"
        ? last
        : get(path`v1/bulk/${id}`, { consistency: last ? null : "strong" }),
    [id],
    1_000,
  );
  const { data } = polled;
  return html`
    <${PageHeader} title=${data ? nameOf(data) : "Bulk action"} parent=${["bulk", "Bulk actions"]}
      status=${data && badge(data.state, TONES[data.state])}>
      ${data && stopButton(data)}
    <//>
    ${loaded(polled, details)}`;
}

/** @param {Api.BulkAction} action */
function details(action) {
  const { state, matched, expected, detail } = action;
  const cutShort = state === "stopped" || state === "failed";
  const total = state === "finished" || expected === null ? 0 : Math.max(expected, matched);
  const noRoom = action.left_alone.some((one) => one.reason === "no_room");
  const unsent = action.left_alone.find((one) => one.reason === "in_outbox");
  const reason = detail && `${messageOf(detail)}. `;
  return html`
    ${cutShort && notice(state === "failed" ? "bad" : "warning", `${reason}It did not reach every match. What it has done stays done.`)}
    ${!cutShort && reason && notice("info", reason)}
    ${noRoom && notice("warning", "There was no room for some executions.")}
    ${unsent && notice("warning", `${count(unsent.count)} jobs that may match were still in an outbox.`)}
    <${Card} title=${state === "running" ? "Progress" : "Result"}>
      <div class="body bulk">
        ${total > 0 && reportedProgress({ done: matched, total })}
        <p class="outcome" role="status">${outcome(action)}</p>
        ${exceptions(action)}
        ${state === "running" && html`<p class="muted">It continues if you close this page.</p>`}
      </div>
    <//>
    <div class="card body">
      ${facts([
        ["Filter", filterTags(action.filter)],
        ["To queue", action.to_queue && link("queues", action.to_queue)],
        ["Started by", action.key_name],
        ["Started", timestamp(action.started_at)],
        ["Ended", timestamp(action.finished_at)],
        ["Id", action.bulk_id],
      ])}
    </div>`;
}
