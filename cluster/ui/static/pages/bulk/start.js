/** Starts a bulk action: counts its matches, and asks for confirmation. */

import { dialogButton, formDialog } from "../../components/actions.js";
import { nameField } from "../../components/completion.js";
import { doubt, problemText } from "../../components/form-problems.js";
import { choice, field, formValues } from "../../components/forms.js";
import { notice } from "../../components/layout.js";
import { get, postQuery, send } from "../../lib/api.js";
import { count, plural } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { href, navigate } from "../../lib/router.js";
import { can } from "../../lib/session.js";
import { useLayoutEffect, useRef, useState } from "../../vendor/preact-hooks.js";
import {
  DISCARD_EFFECT,
  exceptions,
  filterTags,
  GO_ON_EFFECT,
  KINDS,
  MESSAGE_CHOICES,
  messageChoice,
} from "./reports.js";

/** @import {Kind} from "./reports.js" */
/** @typedef {Record<string, string>} Filter */
/** @typedef {{action: Kind, filter: Filter, to_queue?: string, force?: boolean, difference?: string, from_checkpoint?: string}} Selection */

const TYPING_PAUSE_MS = 400;
/** @type {Api.SearchState[]} */
const WAITING = ["any", "unfinished", "scheduled", "retry", "suspended", "paused", "parked"];
/** @type {Partial<Record<Kind, Api.SearchState[]>>} The searched states in which each action has matches. */
const STATES = {
  cancel: [...WAITING, "leased", "running"],
  run_now: WAITING,
  move: WAITING,
  retry: ["any", "finished", "dead"],
  go_on: ["parked"],
  retry_parked: ["parked"],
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
  go_on: GO_ON_EFFECT,
  retry_parked: `Name a checkpoint of the parked runs that match. ${DISCARD_EFFECT}`,
};
/** @type {Record<Kind, string>} */
const PHRASES = {
  cancel: "Cancel {}",
  run_now: "Run {} now",
  retry: "Retry {}",
  move: "Move {}",
  empty: "Cancel {}",
  go_on: "Let {} go on",
  retry_parked: "Retry {}",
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
  const searched =
    state ?? /(?:^|\s)state:(\w+)/.exec(conditions.q?.toLowerCase() ?? "")?.[1] ?? "any";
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
    .filter((kind) =>
      executions.some((one) => STATES[kind]?.includes(one.parked ? "parked" : one.state)),
    )
    .map((kind) =>
      dialogButton(
        `${KINDS[kind].name}…`,
        "",
        () => html`<${BulkDialog} action=${kind} filter=${filter} selected />`,
      ),
    );
}

/**
 * @param {Filter} filter
 * @param {string} difference
 */
export function goOnAlikeButton(filter, difference) {
  const dialog = () =>
    html`<${BulkDialog} action="go_on" filter=${filter} difference=${difference} />`;
  return dialogButton("Go on with all like it…", "", dialog);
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
    counted_at: total.counted_at ?? part.counted_at,
  };
}

/** @param {Selection} selection Whether a field that its action needs is empty. */
function isIncomplete({ to_queue, from_checkpoint }) {
  return to_queue === "" || from_checkpoint === "";
}

/**
 * Counts the matches, one part per request, until the selection changes or the dialog closes.
 * @param {Selection} selection
 * @param {number} attempt A change counts again.
 */
function usePreview(selection, attempt) {
  /** @typedef {{key?: string, counts?: Api.BulkPreview, problem?: unknown}} Preview */
  const [counted, setCounted] = useState(/** @type {Preview} */ ({}));
  const key = JSON.stringify([selection, attempt]);
  useLayoutEffect(() => {
    let current = !isIncomplete(selection);
    async function countAll() {
      /** @type {Api.BulkPreview} */
      let counts = NOTHING;
      while (current) {
        const body = { ...selection, cursor: counts.cursor };
        counts = added(counts, await postQuery("v1/bulk/preview", body));
        if (current) setCounted({ key, counts });
        if (!counts.cursor) return;
      }
    }
    /** @param {unknown} error */
    function fail(error) {
      if (current) setCounted({ key, problem: error });
    }
    const timer = setTimeout(
      () => countAll().catch(fail),
      selection.to_queue || selection.from_checkpoint ? TYPING_PAUSE_MS : 0,
    );
    return () => {
      current = false;
      clearTimeout(timer);
    };
  }, [key]);
  return counted.key === key ? counted : {};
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
    ${counts.changed > 0 && !selected && html`<p class="muted">Jobs that ${action === "retry" ? "die" : "are submitted"} after this count are left alone.</p>`}`;
}

/**
 * Asks before jobs are moved to a queue that no worker serves.
 * @param {Record<string, string>} values
 * @param {string} queue
 */
async function checkQueue(values, queue) {
  /** @type {Api.WorkerList} */
  const { workers } = await get("v1/workers", { queue, limit: 1 });
  if (!workers.length)
    doubt(values, `No worker serves the queue ${queue}, so its jobs will wait until one does.`);
}

/** @param {Selection & {selected?: boolean}} props `selected`: the filter lists rows by their ids. */
function BulkDialog({ action, filter, difference, selected }) {
  const [target, setTarget] = useState("");
  const [force, setForce] = useState(false);
  const [rewind, setRewind] = useState({ from_checkpoint: "" });
  const [attempt, setAttempt] = useState(0);
  const preview = useRef(/** @type {HTMLElement | null} */ (null));
  const moves = action === "move";
  const rewinds = action === "retry_parked";
  /** @param {Event} event */
  function onRewind(event) {
    const { from_checkpoint, messages } = formValues(event);
    setRewind({ from_checkpoint, ...messageChoice(messages) });
  }
  const options = moves ? { to_queue: target.trim() } : force && { force };
  /** @type {Selection} */
  const selection = { action, filter, difference, ...options, ...(rewinds && rewind) };
  const { counts, problem } = usePreview(selection, attempt);
  /** @param {Record<string, string>} values */
  async function submit(values) {
    if (moves) await checkQueue(values, target.trim());
    /** @type {Api.BulkAction} */
    const started = await send("POST", "v1/bulk", {
      ...selection,
      expected: counts?.matched,
      counted_at: counts?.counted_at,
    });
    navigate(href("bulk", started.bulk_id));
    return undefined;
  }
  const amount = plural(counts?.changed ?? 0, "execution");
  const danger = !["run_now", "retry", "move"].includes(action);
  const phrase = (/** @type {string} */ what) => PHRASES[action].replace("{}", what);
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
      ${action !== "empty" && !selected && html`<p>${filterTags({ ...filter, ...(difference && { difference }) })}</p>`}
      ${moves && nameField("To queue", "to_queue", "", "queues", { onText: setTarget })}
      ${
        rewinds &&
        html`<div class="stack" onInput=${onRewind}>
          ${field("Checkpoint", "from_checkpoint", "", { exact: true })}
          ${choice("Messages that they have received", "messages", "", MESSAGE_CHOICES)}
        </div>`
      }
      ${
        action === "cancel" &&
        html`<label class="checkbox">
          <input type="checkbox" checked=${force} onChange=${() => setForce(!force)} />Skip the clean-up of durable tasks
        </label>`
      }
      <div ref=${preview} class="preview stack" aria-live="polite">
        ${
          isIncomplete(selection)
            ? html`<p class="muted">Enter a ${moves ? "queue" : "checkpoint"} to count the matches.</p>`
            : problem
              ? [
                  notice("bad", problemText(problem, preview.current?.closest("form"))),
                  html`<div>${again}</div>`,
                ]
              : previewText(action, counts, selected)
        }
      </div>`,
  );
}
