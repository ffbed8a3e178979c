/** Pauses, holds and edits a named limit, or one of its keys. */

import { actionButton, dialogButton, formDialog } from "../../components/actions.js";
import { durationField, durationValue, field } from "../../components/forms.js";
import { path, send } from "../../lib/api.js";
import { html } from "../../lib/html.js";
import { can } from "../../lib/session.js";

/** @param {Api.LimitView} limit */
function subjectOf({ name, key }) {
  return key === null ? `limit ${name}` : `key ${key || "(none)"} of limit ${name}`;
}

/**
 * @param {Api.LimitView} limit
 * @param {Api.LimitUpdate} update
 * @param {string} outcome
 */
async function change(limit, update, outcome) {
  const view = await send("PATCH", path`v1/limits/${limit.name}`, { key: limit.key, ...update });
  return [`${outcome} ${subjectOf(limit)}.`, ...(view.warnings ?? [])].join(" ");
}

/** @param {Api.LimitView} limit */
export function limitControls(limit) {
  if (!can("admin")) return null;
  const subject = subjectOf(limit);
  const edit = dialogButton("Edit", subject, () => editDialog(limit));
  if (!limit.exists) return limit.key === null && edit;
  return [
    limit.paused || limit.held_until_at
      ? actionButton("Resume", subject, () => change(limit, { paused: false }, "Resumed"))
      : actionButton("Pause", subject, () => change(limit, { paused: true }, "Paused")),
    dialogButton("Hold", subject, () => holdDialog(limit)),
    edit,
    limit.overridden.length > 0 &&
      (limit.key !== null || limit.declared_by) &&
      actionButton("Clear", subject, () => change(limit, { reset: true }, "Cleared")),
  ];
}

/** @param {Api.LimitView} limit */
function holdDialog(limit) {
  /** @param {Record<string, string>} values */
  async function submit(values) {
    const hold = { key: limit.key, delay_ms: durationValue(values, "delay") ?? 0 };
    await send("POST", path`v1/limits/${limit.name}/hold`, hold);
    return `Held ${subjectOf(limit)}.`;
  }
  return formDialog(
    { title: `Hold ${subjectOf(limit)}`, confirm: "Hold", submit },
    durationField("Start nothing for", "delay", 600_000),
  );
}

/**
 * Sends only the changed values, so that the others still follow the limit or its declaration.
 * @param {Api.LimitView} limit
 */
function editDialog(limit) {
  const rate = limit.rate_limit;
  /** @param {Record<string, string>} values */
  function submit(values) {
    const number = (/** @type {string} */ name) => (values[name] ? Number(values[name]) : null);
    const [places, executions, burst] = ["places", "executions", "burst"].map(number);
    const per_ms = durationValue(values, "per") ?? 1_000;
    /** @type {Api.LimitUpdate} */
    const update = {};
    if (places !== limit.max_concurrency) update.max_concurrency = places;
    const before = [rate?.executions, rate?.per_ms ?? 1_000, rate?.burst];
    if (String([executions, per_ms, burst]) !== String(before)) {
      update.rate_limit = executions === null ? null : { executions, per_ms, burst };
    }
    return change(limit, update, "Saved");
  }
  const amount = { type: "number", min: 1, placeholder: "No limit" };
  return formDialog(
    { title: `Allowance of ${subjectOf(limit)}`, confirm: "Save", submit },
    html`${field("Running at once", "places", limit.max_concurrency, amount)}
      <div class="pair">
        ${field("Rate limit", "executions", rate?.executions, amount)}
        ${durationField("Per", "per", rate?.per_ms ?? 1_000)}
      </div>
      ${field("Burst", "burst", rate?.burst, { ...amount, placeholder: "None" })}`,
  );
}
