/** Loads and shows why jobs wait. The leader finds each reason and words it: no page does. */

import { ApiError, get } from "../lib/api.js";
import { html } from "../lib/html.js";
import { usePoll } from "../lib/polling.js";
import { useRef } from "../vendor/preact-hooks.js";
import { advice } from "./advice.js";
import { notice } from "./layout.js";
import { link, timestamp } from "./values.js";

/** @import {About} from "./advice.js" */
/** @import {View} from "../lib/html.js" */
/** @typedef {Record<string, Api.WaitReason | undefined>} Reasons */

const MAX_IDS = 100;

/**
 * @param {string[]} ids
 * @returns {Promise<Reasons>}
 */
export async function getWaitReasons(ids) {
  /** @type {Reasons} */
  const reasons = {};
  try {
    for (let first = 0; first < ids.length; first += MAX_IDS) {
      const executions = ids.slice(first, first + MAX_IDS).join(",");
      Object.assign(reasons, (await get("v1/wait-reasons", { executions })).reasons);
    }
  } catch (error) {
    // During an upgrade, the leader may not have this endpoint yet.
    if (!(error instanceof ApiError && error.status === 404)) throw error;
  }
  return reasons;
}

/**
 * @param {{states: Record<string, unknown>, render: (reasons: Reasons) => View}} props
 */
function WithReasons({ states, render }) {
  const ids = Object.keys(states);
  const { data, error } = usePoll(() => getWaitReasons(ids), [states], 2_000);
  // A new row must not make the reasons of the others flicker.
  const latest = useRef({ states, reasons: /** @type {Reasons} */ ({}) });
  if (data || error) latest.current = { states, reasons: data ?? {} };
  const unchanged = ids.filter((id) => states[id] === latest.current.states[id]);
  return render(Object.fromEntries(unchanged.map((id) => [id, latest.current.reasons[id]])));
}

/**
 * Renders something with the reasons of some executions, by id. They arrive a moment later.
 * @param {{execution_id?: string | null, state?: string | null, wait_state?: string | null}[]} unfinished
 * @param {(reasons: Reasons) => View} render
 */
export function withWaitReasons(unfinished, render) {
  const states = Object.fromEntries(
    unfinished.flatMap((one) =>
      one.execution_id ? [[one.execution_id, one.wait_state ?? one.state]] : [],
    ),
  );
  return html`<${WithReasons} states=${states} render=${render} />`;
}

/** @param {Api.WaitReason} reason */
function statement({ text, until_at, execution_id: other }) {
  const until = until_at && [", until ", timestamp(until_at)];
  if (!other) return [text, until, "."];
  const [before, after] = text.split(other);
  const target = link("executions", other);
  return [before, after === undefined ? [" (", target, ")"] : [target, after], until, "."];
}

/**
 * @param {Api.WaitReason} reason
 * @param {About} about
 */
export function reasonText(reason, about) {
  const { remedy, execution_id: other } = reason;
  // If another execution is held up, the remedy is for that one, which may be in another queue.
  const subject = other ? { execution: other } : about;
  return [statement(reason), remedy && [" ", advice(remedy, subject), "."]];
}

/**
 * For a table's row. Only a stuck execution needs its remedy there.
 * @param {Api.WaitReason | undefined} reason
 * @param {About} about
 */
export function reasonLine(reason, about) {
  if (!reason) return null;
  const text = reason.stuck ? reasonText(reason, about) : statement(reason);
  return html`<span class="reason ${reason.stuck ? "problem bad" : "muted"}">${text}</span>`;
}

/**
 * @param {Api.WaitReason} reason
 * @param {About} about
 */
export function reasonNotice(reason, about) {
  const text = reasonText(reason, about);
  if (reason.stuck) return notice("bad", html`<strong>Stuck.</strong> ${text}`);
  if (reason.severity === "info") return notice("info", text);
  return notice("warning", html`<strong>Held back.</strong> ${text}`);
}
