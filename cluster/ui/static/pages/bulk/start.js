/** Starts a bulk action: counts its matches, and asks for confirmation. */

import { dialogButton, formDialog } from "../../components/actions.js";
import { nameField } from "../../components/completion.js";
import { notice } from "../../components/layout.js";
import { ApiError, messageOf, send, sendingOnce } from "../../lib/api.js";
import { count, plural } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { href, navigate } from "../../lib/router.js";
import { can } from "../../lib/session.js";
import { useLayoutEffect, useState } from "../../vendor/preact-hooks.js";
import { exceptions, filterTags, KINDS } from "./reports.js";

/** @import {Kind} from "./reports.js" */
/** @typedef {Record<string, string>} Filter */
/** @typedef {{action: Kind, filter: Filter, to_queue?: string, force?: boolean}} Selection */

const TYPING_PAUSE_MS = 400;
/** @type {Api.SearchState[]} */
const WAITING = ["any", "unfinished", "scheduled", "retry", "suspended", "paused"];
/** @type {Partial<Record<Kind, Api.SearchState[]>>} The searched states in which each action has matches. */
const STATES = {
  cancel: [...WAITING, "leased", "running"],
  run_now: WAITING,
  move: WAITING,
  retry: ["any", "finished", "dead"],
};
/** @type {Record<Kind, string>} */
const EFFECTS = {
  cancel: "This cancels the unfinished executions that match. It cannot be undone.",
  run_now:
    "This makes the delayed executions that match, and those that wait for a retry, due now.",
  retry: "This runs the dead letters that match again, with a new budget of attempts.",
  move: "This moves the waiting executions that match. They keep their ids and due times.",
  empty:
    "This cancels everything that waits in the queue or is suspended, and cannot be undone. Running jobs, schedules and dead letters stay.",
};
const NOTHING = { matched: 0, changed: 0, asked_to_stop: 0, left_alone: [] };

/**
 * The buttons of the actions that fit a search.
 * @param {Filter} search
 */
export function bulkControls({ state, ...conditions }) {
  const queue = conditions.queue ?? /(?:^|\s)queue:([\w.-]+)/.exec(conditions.q ?? "")?.[1];
  if (!can("operate", queue)) return null;
  const ended = conditions.finished_after || conditions.finished_before;
  const searched = state ?? /(?:^|\s)state:(\w+)/.exec(conditions.q ?? "")?.[1] ?? "any";
  const narrow = state && !["any", "finished", "unfinished"].includes(state);
  const filter = narrow ? { ...conditions, state } : conditions;
  if (!Object.keys(filter).length) return null;
  return /** @type {Kind[]} */ (Object.keys(STATES))
    .filter((kind) => STATES[kind]?.some((one) => one === searched) && (!ended || kind === "retry"))
    .map((kind) =>
      dialogButton(
        `${KINDS[kind].name}…`,
        "",
        () => html`<${BulkDialog} action=${kind} filter=${filter} />`,
      ),
    );
}

/**
 * The buttons of the actions that fit at least one of these executions.
 * @param {Api.FoundExecution[]} executions
 */
export function selectionControls(executions) {
  const filter = { q: `id:${executions.map((one) => one.execution_id).join(",")}` };
  return /** @type {Kind[]} */ (Object.keys(STATES))
    .filter((kind) => executions.some((one) => STATES[kind]?.includes(one.state)))
    .map((kind) =>
      dialogButton(
        `${KINDS[kind].name}…`,
        "",
        () => html`<${BulkDialog} action=${kind} filter=${filter} selected />`,
      ),
    );
}

/** @param {string} queue */
export function emptyQueueButton(queue) {
  const dialog = () => html`<${BulkDialog} action="empty" filter=${{ queue }} />`;
  return can("operate", queue) && dialogButton("Empty queue", queue, dialog);
}

/**
 * @param {Api.BulkPreview} total
 * @param {Api.BulkPreview} part
 * @returns {Api.BulkPreview}
 */
function added(total, part) {
  const groups = new Map(total.left_alone.map((one) => [one.reason, one]));
  for (const one of part.left_alone)
    groups.set(one.reason, { ...one, count: one.count + (groups.get(one.reason)?.count ?? 0) });
  return {
    matched: total.matched + part.matched,
    changed: total.changed + part.changed,
    asked_to_stop: total.asked_to_stop + part.asked_to_stop,
    left_alone: [...groups.values()],
    cursor: part.cursor,
  };
}

/**
 * Counts the matches, one part per request, until the selection changes or the dialog closes.
 * @param {Selection} selection
 * @param {number} attempt A change counts again.
 */
function usePreview(selection, attempt) {
  /** @typedef {{key?: string, counts?: Api.BulkPreview, problem?: string}} Preview */
  const [preview, setPreview] = useState(/** @type {Preview} */ ({}));
  const key = JSON.stringify([selection, attempt]);
  useLayoutEffect(() => {
    let current = selection.to_queue !== "";
    async function countAll() {
      /** @type {Api.BulkPreview} */
      let counts = NOTHING;
      while (current) {
        const body = { ...selection, cursor: counts.cursor };
        counts = added(counts, await send("POST", "v1/bulk/preview", body));
        if (current) setPreview({ key, counts });
        if (!counts.cursor) return;
      }
    }
    /** @param {unknown} error */
    function fail(error) {
      // `send` would warn that a change may have been applied, but counting changes nothing.
      const transient = error instanceof ApiError && error.transient;
      const problem = transient ? (error.problem?.detail ?? "the node did not respond") : error;
      if (current) setPreview({ key, problem: messageOf(problem) });
    }
    const timer = setTimeout(
      () => countAll().catch(fail),
      selection.to_queue ? TYPING_PAUSE_MS : 0,
    );
    return () => {
      current = false;
      clearTimeout(timer);
    };
  }, [key]);
  return preview.key === key ? preview : {};
}

/**
 * @param {Kind} action
 * @param {Api.BulkPreview | undefined} counts
 * @param {boolean} [selected]
 */
function previewText(action, counts, selected) {
  if (!counts) return html`<p class="muted">Counting…</p>`;
  if (counts.cursor) return html`<p class="muted">Counting… ${count(counts.matched)} so far.</p>`;
  if (!counts.matched) return html`<p><strong>Nothing matches.</strong></p>`;
  return html`<p><strong>${count(counts.matched)} matched, ${count(counts.changed)} will be ${KINDS[action].done}.</strong></p>
    ${exceptions(counts)}
    ${counts.changed > 0 && !selected && html`<p class="muted">Jobs that are submitted before you confirm are included; later ones are not.</p>`}`;
}

/** @param {Selection & {selected?: boolean}} props `selected`: the filter lists rows by their ids. */
function BulkDialog({ action, filter, selected }) {
  const [target, setTarget] = useState("");
  const [force, setForce] = useState(false);
  const [attempt, setAttempt] = useState(0);
  const [sendOnce] = useState(sendingOnce);
  const moves = action === "move";
  const options = moves ? { to_queue: target.trim() } : force && { force };
  /** @type {Selection} */
  const selection = { action, filter, ...options };
  const { counts, problem } = usePreview(selection, attempt);
  async function submit() {
    /** @type {Api.BulkAction} */
    const started = await sendOnce("POST", "v1/bulk", { ...selection, expected: counts?.matched });
    navigate(href("bulk", started.bulk_id));
    return undefined;
  }
  const amount = plural(counts?.changed ?? 0, "execution");
  const danger = action === "cancel" || action === "empty";
  const phrase = (/** @type {string} */ what) =>
    action === "run_now" ? `Run ${what} now` : `${danger ? "Cancel" : KINDS[action].name} ${what}`;
  const again = html`<button type="button" onClick=${() => setAttempt(attempt + 1)}>Count again</button>`;
  return formDialog(
    {
      title:
        action === "empty"
          ? `Empty queue ${filter.queue}?`
          : `${phrase(selected ? "the selected rows" : "all matches")}?`,
      confirm: phrase(amount),
      danger,
      submit: counts?.changed && !counts.cursor ? submit : undefined,
    },
    html`<p>${EFFECTS[action]}</p>
      ${action !== "empty" && !selected && html`<p>${filterTags(filter)}</p>`}
      ${moves && nameField("To queue", "to_queue", "", "queues", { onText: setTarget })}
      ${
        action === "cancel" &&
        html`<label class="checkbox">
          <input type="checkbox" checked=${force} onChange=${() => setForce(!force)} />Skip the clean-up of durable tasks
        </label>`
      }
      <div class="preview stack" aria-live="polite">
        ${
          selection.to_queue === ""
            ? html`<p class="muted">Enter a queue to count the matches.</p>`
            : problem
              ? [notice("bad", problem), html`<div>${again}</div>`]
              : previewText(action, counts, selected)
        }
      </div>`,
  );
}
