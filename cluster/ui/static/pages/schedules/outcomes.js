/** Shows and explains what became of a schedule's occurrences. */

import { toneOf } from "../../components/values.js";
import { plural, words } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { dateTimeIn } from "../../lib/time.js";

export const STRIP_LENGTH = 20;

/** @type {Record<string, string>} */
const REASONS = {
  overlap: "Overlap: an earlier run was still active.",
  superseded: "A later run replaced it while it waited.",
  queue_full: "Its queue was full, and earlier runs were still waiting.",
  buffer_full: "Its buffer of waiting runs was full.",
  requested: "Skipped on request.",
  moved: "The schedule has moved to another queue.",
  edited: "The schedule got other times and other steps while this run waited.",
  undeclared: "The schedule had left the code.",
  paused: "The schedule was paused.",
  expired: "It expired before a worker could start it.",
};
/** @type {Record<string, string>} */
const DEATHS = {
  "attempts_exhausted:failed": "Its last attempt failed.",
  "attempts_exhausted:lease_expired": "The worker of its last attempt stopped responding.",
  "attempts_exhausted:timed_out": "Its last attempt timed out.",
};
/** @type {Record<string, string>} */
const FATES = {
  coalesced: "The cluster had no leader, or the schedule was paused. One later run made up for it.",
  missed:
    "The cluster had no leader, or the schedule was paused, and the catch-up policy left it out.",
  triggered: "Started on request.",
  backfilled: "Started by a backfill.",
};

/**
 * The state of an occurrence's execution, or the reason why it has none.
 * @param {Api.FateView} outcome
 */
export function stateOf(outcome) {
  const { fate } = outcome;
  return ["coalesced", "missed", "planned"].includes(fate)
    ? fate
    : (outcome.wait_state ?? outcome.state ?? fate);
}

/** @param {Api.FateView} outcome */
export function explanation({ fate, reason, state }) {
  if (state === "dead") return DEATHS[reason] ?? `It failed: ${words(reason)}.`;
  return (fate !== "missed" && REASONS[reason]) || FATES[fate] || words(reason);
}

/**
 * @param {Api.FateView[]} outcomes Newest first.
 * @param {string | null} [zone] The schedule's.
 */
export function outcomeStrip(outcomes, zone) {
  const shown = outcomes.slice(0, STRIP_LENGTH).reverse();
  const states = shown.map(stateOf);
  const totals = [...new Set(states)].map(
    (state) => `${states.filter((one) => one === state).length} ${state}`,
  );
  return html`<div class="strip" role="img" aria-label="Recent runs: ${totals.join(", ") || "none"}">
    ${Array.from({ length: STRIP_LENGTH - shown.length }, () => html`<i class="unused"></i>`)}
    ${shown.map((outcome, place) => {
      const times = outcome.count > 1 ? ` (${plural(outcome.count, "time")})` : "";
      return html`<i class=${toneOf(states[place])} title="${dateTimeIn(outcome.last_at, zone)}: ${states[place]}${times}"></i>`;
    })}
  </div>`;
}
