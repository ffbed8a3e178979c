/** The checkpoints and unread messages of a durable execution, a page at a time. */

import { dialogButton, formDialog } from "../../components/actions.js";
import { Card, empty, facts, loaded } from "../../components/layout.js";
import { table } from "../../components/table.js";
import { badge, codeBlock, link, timestamp } from "../../components/values.js";
import { get, path } from "../../lib/api.js";
import { count, duration } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { showJson } from "../../lib/json.js";
import { usePoll } from "../../lib/polling.js";
import { can, canSteer } from "../../lib/session.js";
import { toMs } from "../../lib/time.js";
import { useState } from "../../vendor/preact-hooks.js";
import { continueDialog, endSleepButton, replayFromDialog } from "./controls.js";
import { retryParkedDialog } from "./parked.js";
import { errorText } from "./results.js";

/**
 * @template T
 * @typedef {import("../../lib/polling.js").Polled<T>} Polled
 */

const PAGE_ROWS = 25;
const PREVIEW_CHARACTERS = 100;
/** The kinds whose titles say all. */
const WITHOUT_VALUE = ["sleep", "acquire", "patched", "cancel", "go_on"];

/** The position in a list. It is not in the address, because the page has two lists. */
function usePages() {
  const [cursors, setCursors] = useState(/** @type {string[]} */ ([]));
  /** @type {(label: string, next: string | null | undefined) => unknown} */
  const pager = (label, next) =>
    (next || cursors.length > 0) &&
    html`<nav class="pager" aria-label="Pages of ${label}">
      ${cursors.length > 0 && html`<button type="button" onClick=${() => setCursors(cursors.slice(0, -1))}>Previous page</button>`}
      ${next && html`<button type="button" onClick=${() => setCursors([...cursors, next])}>Next page</button>`}
    </nav>`;
  return { cursor: cursors.at(-1), pager, reset: () => setCursors([]) };
}

/** @param {unknown} value */
function preview(value) {
  const text = showJson(value ?? null);
  const shown = text.length > PREVIEW_CHARACTERS ? `${text.slice(0, PREVIEW_CHARACTERS)}…` : text;
  return html`<code class="arguments">${shown}</code>`;
}

/** @param {Api.CheckpointView} checkpoint */
function hasValue({ shown_kind = "", status }) {
  return status === "done" && !WITHOUT_VALUE.includes(shown_kind);
}

/** @param {Api.ChildError} error */
function childProblem({ state, error_type = "", message = "" }) {
  return errorText({ error_type, message }) || `The child is ${state}.`;
}

/** @param {Api.CheckpointView} checkpoint */
function outcome(checkpoint) {
  const { value, error, child_id, until_at, status } = checkpoint;
  const { $raised: error_type, message } = Object(value);
  if (error_type)
    return html`<small class="problem bad">Raised ${errorText({ error_type, message })}</small>`;
  return [
    checkpoint.limits?.map(({ name, cost = 1 }) => `${cost} of ${name}`).join(", "),
    hasValue(checkpoint) && preview(value),
    error && html`<small class="problem bad">${childProblem(error)}</small>`,
    child_id &&
      html`<small>${checkpoint.awaited ? "Job" : "Child"} ${link("executions", child_id)}</small>`,
    status === "pending" && until_at && html`<small>Until ${timestamp(until_at)}</small>`,
  ];
}

/** @param {Api.CheckpointView} checkpoint */
function checkpointDialog(checkpoint) {
  const { title, value, error, child_id } = checkpoint;
  return formDialog(
    { title: `Checkpoint ${title}`, wide: true },
    html`${facts([
      ["Kind", checkpoint.shown_kind],
      ["Created", timestamp(checkpoint.created_at, true)],
      ["Deadline", timestamp(checkpoint.until_at, true)],
      ["Finished", timestamp(checkpoint.finished_at, true)],
      ["Message", checkpoint.shown_kind === "receive" ? checkpoint.message : ""],
      [checkpoint.awaited ? "Job" : "Child", child_id && link("executions", child_id)],
    ])}
    ${hasValue(checkpoint) && codeBlock("Value", showJson(value ?? null, 2))}
    ${error && codeBlock("Error", error.backtrace || childProblem(error))}`,
  );
}

/**
 * @param {Api.ExecutionView} execution
 * @param {Api.CheckpointView[]} checkpoints
 */
function checkpointTable(execution, checkpoints) {
  const { execution_id: id, state, finished_at, workflow_id, queue } = execution;
  const continuable = canSteer(queue) && finished_at && !workflow_id;
  const replayable = can("operate", queue) && state === "dead" && !workflow_id;
  const parked = can("operate", queue) && execution.parked && !execution.cancel_requested;
  const actions = (/** @type {Api.CheckpointView} */ one) => [
    !finished_at &&
      one.kind === "sleep" &&
      !one.limits &&
      one.status === "pending" &&
      endSleepButton(execution, [{ name: one.name, since_at: one.created_at }], one.name),
    replayable &&
      dialogButton("Retry from", one.title ?? "", () => replayFromDialog(id, one.name, one.title)),
    parked &&
      dialogButton("Retry from", one.title ?? "", () => retryParkedDialog(id, one.name, one.title)),
    continuable &&
      (one.title === one.name || one.shown_kind === "timeout") &&
      dialogButton("Continue from", one.title ?? "", () =>
        continueDialog(execution, one.name, one.title),
      ),
    dialogButton("Details", `of checkpoint ${one.title}`, () => checkpointDialog(one)),
  ];
  return table("Checkpoints", checkpoints, (one) => one.name, [
    {
      title: "Name",
      kind: "checkpoint",
      cell: (one) => html`<span title=${one.title}>${one.title}</span>`,
    },
    { title: "Kind", cell: (one) => one.shown_kind },
    {
      title: "Status",
      cell: ({ status }) => badge(status === "pending" && finished_at ? "abandoned" : status),
    },
    { title: "Value", kind: "fill below content", cell: outcome },
    { title: "Created", kind: "optional", cell: (one) => timestamp(one.created_at) },
    {
      title: "Waited",
      kind: "number optional",
      cell: ({ kind, created_at, finished_at: end }) =>
        kind !== "value" && end && duration(toMs(end) - toMs(created_at)),
    },
    { title: "Actions", kind: "actions", cell: actions },
  ]);
}

/** @param {{execution: Api.ExecutionView}} props */
export function Checkpoints({ execution }) {
  const { execution_id: id, checkpoints: total = 0 } = execution;
  const { cursor, pager, reset } = usePages();
  const [search, setSearch] = useState("");
  const [newest, setNewest] = useState(total > PAGE_ROWS);
  const query = { order: newest ? "newest" : "oldest", contains: search || null, cursor };
  /** @type {Polled<Api.CheckpointList>} */
  const polled = usePoll(
    () =>
      get(path`v1/executions/${id}/checkpoints`, { ...query, show: "titled", limit: PAGE_ROWS }),
    [id, query],
    execution.finished_at ? 10_000 : 2_000,
  );
  /** @param {InputEvent} event */
  function onInput(event) {
    setSearch(/** @type {HTMLInputElement} */ (event.target).value);
    reset();
  }
  function reverse() {
    setNewest(!newest);
    reset();
  }
  const aside = html`<span class="muted">${count(total)} stored, ${query.order} first</span>
    ${
      (total > PAGE_ROWS || newest || search) &&
      html`<input type="search" aria-label="Filter checkpoints by name" placeholder="Filter by name"
          maxlength="200" value=${search} onInput=${onInput} />
        <button type="button" onClick=${reverse}>Reverse</button>`
    }`;
  return html`<${Card} title="Checkpoints" aside=${aside}>
    ${loaded(polled, ({ checkpoints, cursor: next }) => [
      checkpoints.length
        ? checkpointTable(execution, checkpoints)
        : empty(search ? "No checkpoint matches" : "No step is stored"),
      pager("checkpoints", next),
    ])}
  <//>`;
}

/** @param {Api.MessageView} message */
function messageDialog({ name, message_id, sent_at, value }) {
  return formDialog(
    { title: `Message ${name}`, wide: true },
    html`${facts([
      ["Id", message_id],
      ["Sent", timestamp(sent_at, true)],
    ])}
    ${codeBlock("Value", showJson(value ?? null, 2))}`,
  );
}

/** @param {{execution: Api.ExecutionView}} props */
export function UnreadMessages({ execution: { execution_id: id, unread_messages } }) {
  const { cursor, pager } = usePages();
  /** @type {Polled<Api.MessageList>} */
  const polled = usePoll(
    () => get(path`v1/executions/${id}/messages`, { cursor, limit: PAGE_ROWS }),
    [id, cursor],
  );
  const aside = html`<span class="muted">${count(unread_messages)} unread, oldest first</span>`;
  return html`<${Card} title="Unread messages" aside=${aside}>
    ${loaded(polled, ({ messages, cursor: next }) => [
      table("Unread messages", messages, (one) => one.message_id, [
        {
          title: "Name",
          kind: "checkpoint",
          cell: (one) => html`<span title=${one.name}>${one.name}</span>`,
        },
        { title: "Value", kind: "fill below content", cell: (one) => preview(one.value) },
        { title: "Sent", cell: (one) => timestamp(one.sent_at, true) },
        {
          title: "Actions",
          kind: "actions",
          cell: (one) =>
            dialogButton("Details", `of message ${one.name}`, () => messageDialog(one)),
        },
      ]),
      pager("messages", next),
    ])}
  <//>`;
}
