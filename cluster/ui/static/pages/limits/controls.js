/** Pauses, holds and edits a named limit, or one of its keys. */

import { actionButton, caveat, dialogButton, formDialog } from "../../components/actions.js";
import { InputError } from "../../components/form-problems.js";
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
import { dateTime } from "../../lib/time.js";
import { rateText } from "../queues/waiting.js";

/** @import {View} from "../../lib/html.js" */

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
  const target = path`v1/limits/${limit.name}`;
  await send("PATCH", target, { key: limit.key, ...update }, ifMatch(limit.version));
  const report = `${outcome} ${subjectOf(limit)}.`;
  if (update.paused !== false || limit.key === null) return report;
  /** @type {Api.LimitView} */
  const { paused, held_until_at } = await getCurrent(target);
  if (!paused && !held_until_at) return report;
  return caveat(`${report} Its jobs still wait: the whole limit is ${paused ? "paused" : "held"}.`);
}

/** @param {Api.LimitView} limit */
function seen({ name, key, max_concurrency, rate_limit, paused, held_until_at }) {
  const facts = {
    "Running at once": max_concurrency,
    "Rate limit": rate_limit && rateText(rate_limit),
    Paused: paused ? "yes" : "no",
    "Held until": held_until_at && dateTime(held_until_at),
  };
  return { facts, again: () => getCurrent(path`v1/limits/${name}`, { key }).then(editDialog) };
}

/** @param {Api.LimitView} limit */
export function limitControls(limit) {
  if (!can("operate")) return null;
  const subject = subjectOf(limit);
  const edit = can("admin") && dialogButton("Edit", subject, () => editDialog(limit));
  if (!limit.exists) return limit.key === null && edit;
  return [
    limit.paused || limit.held_until_at
      ? actionButton("Resume", subject, () => change(limit, { paused: false }, "Resumed"))
      : actionButton("Pause", subject, () => change(limit, { paused: true }, "Paused")),
    dialogButton("Hold", subject, () => holdDialog(limit)),
    edit,
    can("admin") &&
      limit.overridden.length > 0 &&
      (limit.key !== null || limit.declared_by) &&
      actionButton("Clear", subject, () => change(limit, { reset: true }, "Cleared")),
  ];
}

/** @param {Api.LimitView} limit */
function holdDialog(limit) {
  /** @param {Record<string, string>} values */
  async function submit(values) {
    const delay_ms = durationValue(values, "delay");
    if (!delay_ms) throw new InputError("delay", "enter more than 0");
    /** @type {Api.LimitView} */
    const held = await send("POST", path`v1/limits/${limit.name}/hold`, {
      key: limit.key,
      delay_ms,
    });
    // A longer hold stays, and none lasts more than a month.
    if (!held.held_until_at) return caveat("The hold is over already.");
    return `Held ${subjectOf(limit)} until ${dateTime(held.held_until_at)}.`;
  }
  return formDialog(
    { title: `Hold ${subjectOf(limit)}`, confirm: "Hold", submit },
    durationField("Start nothing for", "delay", 600_000),
  );
}

/**
 * Sends only the changed values, so that the others still follow the limit or its declaration.
 * @param {Api.LimitView} limit
 * @returns {View}
 */
function editDialog(limit) {
  const rate = limit.rate_limit;
  /** @param {Record<string, string>} values */
  async function submit(values) {
    const places = values.places ? Number(values.places) : null;
    /** @type {Api.LimitUpdate} */
    const update = rateUpdate(values, rate);
    if (places !== limit.max_concurrency) update.max_concurrency = places;
    if (!Object.keys(update).length) return caveat("Nothing was changed.");
    return change(limit, update, "Saved");
  }
  const amount = { type: "number", min: 1, placeholder: "No limit" };
  return formDialog(
    { title: `Allowance of ${subjectOf(limit)}`, confirm: "Save", submit, seen: seen(limit) },
    html`${field("Running at once", "places", limit.max_concurrency, { ...amount, api: "max_concurrency" })}
      ${rateFields(rate)}`,
  );
}
