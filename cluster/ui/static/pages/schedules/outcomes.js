/** Shows and explains what became of a schedule's occurrences. */

import { toneOf } from "../../components/values.js";
import { plural, words } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { dateTimeIn } from "../../lib/time.js";

export const STRIP_LENGTH = 20;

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
export function explanation({ detail, reason }) {
  return detail || words(reason);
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
