/** Named spans of time on a common axis. */

import { duration } from "../lib/format.js";
import { html } from "../lib/html.js";
import { dateTime } from "../lib/time.js";

/** @typedef {{tone: string, fromMs: number, untilMs: number}} Bar */
/** @typedef {{name: string, bars: Bar[], note?: string}} Row */

export const WAITING = "neutral faint";
const DAY_MS = 86_400_000;

/**
 * @param {string} subject
 * @param {Row[]} rows At least one.
 */
export function timeline(subject, rows) {
  const bars = rows.flatMap((row) => row.bars);
  const startMs = Math.min(...bars.map((bar) => bar.fromMs));
  const endMs = Math.max(startMs + 1, ...bars.map((bar) => bar.untilMs));
  const percent = (/** @type {number} */ ms) => `${(100 * Math.max(ms, 0)) / (endMs - startMs)}%`;
  const line = (/** @type {Row} */ { name, bars, note }) =>
    html`<span class="name" title=${name}>${name}${note && html` <small>${note}</small>`}</span>
      <div class="track">
        ${bars.map(({ tone, fromMs, untilMs }) => html`<i class=${tone} style=${{ left: percent(fromMs - startMs), width: percent(untilMs - fromMs) }}></i>`)}
      </div>`;
  const span = duration(endMs - startMs);
  const time = (/** @type {number} */ ms) =>
    endMs - startMs < DAY_MS ? dateTime(ms).slice(11) : dateTime(ms).slice(0, 10);
  return html`<div class="timeline" role="group" aria-label="Timeline of the ${subject} over ${span}">
    ${rows.map(line)}
    <span></span>
    <div class="axis ends">
      <span>${time(startMs)}</span>
      <span>${span}; waiting is grey</span>
      <span>${time(endMs)}</span>
    </div>
  </div>`;
}
