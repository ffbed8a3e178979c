/** The attempts of an execution: a timeline, and each one's worker, error and output. */

import { facts } from "../../components/layout.js";
import { reportedProgress } from "../../components/progress.js";
import { timeline, WAITING } from "../../components/timeline.js";
import { badge, codeBlock, timestamp, toneOf } from "../../components/values.js";
import { count, duration, plural } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { href } from "../../lib/router.js";
import { now, toMs } from "../../lib/time.js";
import { attemptMs, attemptsBegun, errorText } from "./results.js";

/** @param {Api.AttemptView} lease */
export function nameOf({ number, attempt, resumption }) {
  return resumption ? `Resumption ${resumption}` : `Attempt ${attempt || number}`;
}

/**
 * Says how many attempts count, and accounts for the other leases.
 * @param {Api.ExecutionView} execution
 */
export function attemptSummary(execution) {
  const begun = attemptsBegun(execution);
  const { number = 0, attempt = number } = execution.attempts.at(-1) ?? {};
  return [
    `${begun} of ${execution.max_attempts}`,
    attempt > begun && `${count(attempt - begun)} more not counted`,
    number > attempt && plural(number - attempt, "resumption"),
  ]
    .filter(Boolean)
    .join(", ");
}

/**
 * Says so if the list lacks earlier leases.
 * @param {Api.ExecutionView} execution
 */
export function droppedAttempts({ attempts }) {
  const dropped = (attempts.at(-1)?.number ?? 0) - attempts.length;
  const kind = attempts.some((one) => one.resumption) ? "attempts and resumptions" : "attempts";
  return (
    dropped > 0 &&
    html`<p class="body muted">Only ${count(attempts.length)} of its ${count(attempts.length + dropped)} ${kind} are kept.</p>`
  );
}

/** @param {Api.ExecutionView} execution It has at least one attempt. */
export function attemptTimeline({ attempts, nominal_at }) {
  const endOf = (/** @type {Api.AttemptView} */ attempt) => toMs(attempt.finished_at ?? now());
  // The time before a later attempt was not all spent waiting.
  const firstMs = toMs(attempts[0].claimed_at);
  const startMs = attempts[0].number > 1 ? firstMs : Math.min(toMs(nominal_at), firstMs);
  const rows = attempts.map((attempt, place) => {
    const claimedMs = toMs(attempt.claimed_at);
    const bars = [
      { tone: WAITING, fromMs: place ? endOf(attempts[place - 1]) : startMs, untilMs: claimedMs },
      { tone: toneOf(attempt.outcome), fromMs: claimedMs, untilMs: endOf(attempt) },
    ];
    return { name: nameOf(attempt), bars };
  });
  return timeline("attempts", rows);
}

/**
 * @param {Api.AttemptView} attempt
 * @param {boolean} open
 */
export function attemptDetails(attempt, open) {
  const { worker, outcome, backtrace, output, progress } = attempt;
  /** @type {(title: string, text: string | undefined) => unknown} */
  const section = (title, text) =>
    text &&
    html`<h3>${title}</h3>${codeBlock(`${title} of ${nameOf(attempt).toLowerCase()}`, text)}`;
  return html`<details class="attempt" key=${attempt.token} open=${open}>
    <summary>
      <strong>${nameOf(attempt)}</strong>
      ${badge(attempt.suspended ? "suspended" : outcome === "open" ? "running" : outcome)}
      <span class="muted">${duration(attemptMs(attempt))} on ${worker}</span>
    </summary>
    <div class="body">
      ${errorText(attempt) && html`<p class="error-message bad mono">${errorText(attempt)}</p>`}
      ${facts([
        ["Worker", html`<a href=${href("executions", "", { worker })}>${worker}</a>`],
        ["Fencing token", String(attempt.token)],
        ["Leased", timestamp(attempt.claimed_at, true)],
        ["Started", timestamp(attempt.started_at, true)],
        ["Finished", timestamp(attempt.finished_at, true)],
        ["Last progress", outcome !== "open" && reportedProgress(progress)],
      ])}
      ${section("Traceback", backtrace)}
      ${section("Output", output)}
    </div>
  </details>`;
}
