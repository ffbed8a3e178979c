/** Pauses, resumes, drains and edits a queue. */

import { actionButton, caveat, dialogButton, formDialog } from "../../components/actions.js";
import { factsOf } from "../../components/conflicts.js";
import {
  durationField,
  durationValue,
  field,
  rateFields,
  rateUpdate,
} from "../../components/forms.js";
import { getCurrent, ifMatch, path, send } from "../../lib/api.js";
import { html } from "../../lib/html.js";
import { can } from "../../lib/session.js";
import { DAY } from "../../lib/time.js";
import { rateText } from "./waiting.js";

/** @import {View} from "../../lib/html.js" */

/** @param {Api.QueueDetails} queue */
export function queueControls(queue) {
  if (!can("operate", queue.name)) return null;
  const { name, state } = queue;
  const subject = `queue ${name}`;
  return [
    state === "active"
      ? actionButton("Pause", subject, () => change(queue, "pause"))
      : actionButton("Resume", subject, () => change(queue, "resume")),
    state === "draining"
      ? dialogButton("Pause", subject, () => pauseDialog(queue))
      : dialogButton("Drain", subject, () => drainDialog(queue)),
    can("admin", name) && dialogButton("Edit", subject, () => editDialog(queue)),
    can("admin", name) &&
      Boolean(queue.overridden?.length) &&
      actionButton("Clear override", subject, async () => {
        await send("PATCH", path`v1/queues/${name}`, { reset: true }, ifMatch(queue.version));
        return `Queue ${name} has its declared limits again.`;
      }),
  ];
}

/**
 * @param {Api.QueueDetails} queue
 * @param {"pause" | "resume" | "drain"} verb
 */
async function change({ name, version }, verb) {
  /** @type {Api.QueueDetails} */
  const { state } = await send("POST", path`v1/queues/${name}/${verb}`, {}, ifMatch(version));
  return `Queue ${name} is ${state}.`;
}

/**
 * @param {Api.QueueDetails} queue
 * @param {(queue: Api.QueueDetails) => View} dialog
 */
function seen(queue, dialog) {
  const facts = {
    State: queue.state,
    "Running at once": queue.max_concurrency,
    "Running per concurrency key": queue.max_concurrency_per_key,
    "Rate limit": queue.rate_limit && rateText(queue.rate_limit),
    ...factsOf({
      keep_history_for_ms: queue.archive_keep_ms,
      quota_of_waiting_jobs: queue.max_pending,
      quota_of_bytes: queue.max_bytes,
      bytes_of_history: queue.archive_max_bytes,
    }),
  };
  return { facts, again: () => getCurrent(path`v1/queues/${queue.name}`).then(dialog) };
}

/**
 * @param {Api.QueueDetails} queue
 * @returns {View}
 */
function drainDialog(queue) {
  return formDialog(
    {
      title: `Drain queue ${queue.name}?`,
      confirm: "Drain",
      danger: true,
      submit: () => change(queue, "drain"),
      seen: seen(queue, drainDialog),
    },
    html`<p>The queue will reject new jobs until you resume it. Existing jobs still run.</p>
      ${queue.state === "paused" && html`<p>This ends the pause: its waiting jobs will start.</p>`}`,
  );
}

/**
 * @param {Api.QueueDetails} queue
 * @returns {View}
 */
function pauseDialog(queue) {
  return formDialog(
    {
      title: `Pause queue ${queue.name}?`,
      confirm: "Pause",
      submit: () => change(queue, "pause"),
      seen: seen(queue, pauseDialog),
    },
    html`<p>The queue will start no jobs until you resume or drain it.</p>
      ${queue.state === "draining" && html`<p>This ends the drain: the queue will accept new jobs again.</p>`}`,
  );
}

/**
 * @param {Api.QueueDetails} queue
 * @returns {View}
 */
function editDialog(queue) {
  const { name, rate_limit: rate } = queue;
  /** @param {Record<string, string>} values */
  async function submit(values) {
    const number = (/** @type {string} */ key) => (values[key] ? Number(values[key]) : null);
    // Each value that is sent overrides the declared one, so send only those that changed.
    /** @type {Api.QueueUpdate} */
    const update = rateUpdate(values, rate);
    for (const key of /** @type {const} */ (["max_concurrency", "max_concurrency_per_key"])) {
      if (number(key) !== queue[key]) update[key] = number(key);
    }
    const keepMs = values.keep ? durationValue(values, "keep") : null;
    if (keepMs !== (queue.archive_keep_ms ?? null)) update.archive_keep_ms = keepMs;
    if (!Object.keys(update).length) return caveat("Nothing was changed.");
    await send("PATCH", path`v1/queues/${name}`, update, ifMatch(queue.version));
    return `Saved the limits of queue ${name}.`;
  }
  const limit = { type: "number", min: 1, max: 1_000_000, placeholder: "No limit" };
  return formDialog(
    { title: `Limits of queue ${name}`, confirm: "Save", submit, seen: seen(queue, editDialog) },
    html`
      ${queue.declared_by && html`<p>A changed limit overrides the declared one until you clear it. No deploy lifts it.</p>`}
      <div class="pair">
        ${field("Running at once", "max_concurrency", queue.max_concurrency, limit)}
        ${field("Running per concurrency key", "max_concurrency_per_key", queue.max_concurrency_per_key, { ...limit, placeholder: "1" })}
      </div>
      ${rateFields(rate)}
      ${durationField("Keep history for (empty: the default)", "keep", queue.archive_keep_ms, { emptyUnitMs: DAY, api: "archive_keep_ms" })}`,
  );
}
