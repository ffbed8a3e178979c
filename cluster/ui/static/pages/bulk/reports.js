/** Describes a bulk action, for its confirmation and for its page. */

import { timestamp } from "../../components/values.js";
import { count, plural, words } from "../../lib/format.js";
import { html } from "../../lib/html.js";

/** @typedef {Api.BulkKind} Kind */

/** @type {Record<Kind, {name: string, done: string}>} */
export const KINDS = {
  cancel: { name: "Cancel", done: "cancelled" },
  run_now: { name: "Run now", done: "made due" },
  retry: { name: "Retry", done: "retried" },
  move: { name: "Move", done: "moved" },
  empty: { name: "Empty queue", done: "cancelled" },
  go_on: { name: "Go on", done: "let go on" },
  retry_parked: { name: "Retry from checkpoint", done: "retried" },
};

export const GO_ON_EFFECT =
  "This accepts the difference for good. A renamed step runs again. One with other arguments returns its stored value.";
export const DISCARD_EFFECT =
  "This discards that checkpoint and all later ones. Their steps run again, with new idempotency keys, and their unfinished children are cancelled. It cannot be undone.";
export const MESSAGE_CHOICES = {
  "": "Refuse if one could answer a repeated step",
  drop_messages: "Drop them, and wait for new ones",
  keep_messages: "Deliver them again",
};

/** @param {string} chosen A key of `MESSAGE_CHOICES`. */
export function messageChoice(chosen) {
  return chosen ? { [chosen]: true } : {};
}

/** @param {Record<string, unknown>} filter */
export function filterTags(filter) {
  return Object.entries(filter).map(([name, value]) => {
    const ids = name === "q" && /^id:[^\s,]+(,[^\s,]+)+$/.test(String(value));
    if (ids)
      return html`<span class="tag"><b>${plural(String(value).split(",").length, "selected row")}</b></span>`;
    const text = /_(after|before)$/.test(name) ? timestamp(String(value)) : String(value) || "none";
    return html`<span class="tag">${name === "q" ? "search" : words(name)}: <b>${text}</b></span>`;
  });
}

/**
 * Says what is left alone, and why.
 * @param {Pick<Api.BulkAction, "left_alone" | "asked_to_stop">} counts
 */
export function exceptions({ left_alone: groups, asked_to_stop: running }) {
  if (!groups.length && !running) return null;
  return html`<ul class="exceptions">
    ${running > 0 && html`<li><strong>${count(running)} running.</strong> Their workers are asked to stop, but they may still succeed.</li>`}
    ${groups.map((one) => html`<li><strong>${count(one.count)} left alone.</strong> ${one.detail}</li>`)}
  </ul>`;
}
