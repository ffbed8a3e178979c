/** The timeline of a durable run: its steps, its waits and its failed attempts. */

import { Card, empty, loaded } from "../../components/layout.js";
import { timeline, WAITING } from "../../components/timeline.js";
import { toneOf } from "../../components/values.js";
import { get, path } from "../../lib/api.js";
import { duration, words } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePoll } from "../../lib/polling.js";
import { now, toMs } from "../../lib/time.js";
import { nameOf } from "./attempts.js";

/** @import {Row} from "../../components/timeline.js" */

const MAX_ROWS = 40;

/** @type {(name: string, tone: string, fromMs: number, untilMs: number, what?: string) => Row} */
const row = (name, tone, fromMs, untilMs, what = "") => ({
  name,
  bars: [{ tone, fromMs, untilMs }],
  note: `${what} ${duration(Math.max(untilMs - fromMs, 0))}`.trim(),
});

/**
 * Only the end of a step is stored. It is drawn from the latest event before that.
 * @param {Api.ExecutionView} execution
 * @param {Api.CheckpointView[]} checkpoints Oldest first.
 * @param {boolean} isCut Whether earlier ones are left out.
 */
function rowsOf({ attempts, finished_at }, checkpoints, isCut) {
  const endMs = toMs(finished_at ?? now());
  const firstMs = isCut ? toMs(checkpoints[0].created_at) : 0;
  const events = attempts.map((one) => toMs(one.claimed_at));
  /** @type {(ms: number) => number} */
  const eventBefore = (ms) => Math.min(ms, Math.max(firstMs, ...events.filter((at) => at <= ms)));
  const rows = checkpoints.map((one) => {
    const name = one.title || one.name;
    const createdMs = toMs(one.created_at);
    const fromMs = eventBefore(createdMs) || createdMs;
    const untilMs = one.finished_at ? toMs(one.finished_at) : endMs;
    const failed = one.error || Object(one.value).$raised;
    events.push(createdMs, ...(one.finished_at ? [untilMs] : []));
    return one.kind === "value"
      ? row(name, failed ? "bad" : "good", fromMs, createdMs)
      : row(name, failed ? "bad" : WAITING, createdMs, untilMs, one.shown_kind);
  });
  for (const attempt of attempts) {
    const untilMs = toMs(attempt.finished_at ?? now());
    const tone = toneOf(attempt.outcome);
    const what = attempt.outcome === "open" ? "running" : words(attempt.outcome);
    if (untilMs >= firstMs && (tone === "bad" || tone === "busy"))
      rows.push(row(nameOf(attempt), tone, eventBefore(untilMs), untilMs, what));
  }
  return rows.sort((one, other) => one.bars[0].fromMs - other.bars[0].fromMs);
}

/** @param {{execution: Api.ExecutionView}} props */
export function StepTimeline({ execution }) {
  const { execution_id: id, finished_at } = execution;
  const query = { order: "newest", show: "titled", limit: MAX_ROWS };
  /** @type {import("../../lib/polling.js").Polled<Api.CheckpointList>} */
  const polled = usePoll(
    () => get(path`v1/executions/${id}/checkpoints`, query),
    [id],
    finished_at ? 10_000 : 2_000,
  );
  const latest = polled.data?.cursor && `The latest ${polled.data.checkpoints.length}`;
  return html`<${Card} title="Timeline" aside=${latest && html`<span class="muted">${latest}</span>`}>
    ${loaded(polled, ({ checkpoints, cursor }) => {
      if (!checkpoints.length) return empty("No step is stored");
      const rows = rowsOf(execution, checkpoints.toReversed(), Boolean(cursor));
      return html`<div class="body steps">${timeline("steps and waits", rows)}</div>`;
    })}
  <//>`;
}
