/** Shows the node's advice. It names commands, so each that has a control here leads to that. */

import { html } from "../lib/html.js";
import { href } from "../lib/router.js";

/**
 * By command: the words for its control, its section, and which object's page has it.
 * @type {Record<string, [string, string, ("queue" | "execution" | "schedule" | "limit")?]>}
 */
const CONTROLS = {
  "cluster resume": ["“Resume cluster”", "queues"],
  "queue resume": ["“Resume” on the queue's page", "queues", "queue"],
  "queue set": ["“Edit” on the queue's page", "queues", "queue"],
  "queue clear-limits": ["“Clear override” on the queue's page", "queues", "queue"],
  "tenant resume": ["“Resume” on the Tenants page", "tenants"],
  "limits resume": ["“Resume” on the limit's page", "limits", "limit"],
  "limits set": ["“Edit” on the limit's page", "limits", "limit"],
  "limits clear": ["“Clear” on the limit's page", "limits", "limit"],
  "execution get": ["the execution's page", "executions", "execution"],
  "execution resume": ["“Resume” on the execution's page", "executions", "execution"],
  "execution send": ["“Send message” on the execution's page", "executions", "execution"],
  "execution end-sleep": ["“End sleep” on the execution's page", "executions", "execution"],
  "job retry": ["“Retry” on the execution's page", "executions", "execution"],
  "job resume": ["“Resume” on the schedule's page", "schedules", "schedule"],
  "job backfill": ["“Backfill” on the schedule's page", "schedules"],
  "schedule trigger": ["“Trigger” on the schedule's page", "schedules", "schedule"],
  "schedule skip": ["“Skip next run” on the schedule's page", "schedules", "schedule"],
  "schedule unskip": ["“Undo skips” on the schedule's page", "schedules", "schedule"],
  "schedule list": ["the Schedules page", "schedules"],
  "parked list": ["a parked run's page", "executions", "execution"],
  "dead replay": ["“Retry” on the Dead letters page", "dead"],
  "dead purge": ["“Purge” on the Dead letters page", "dead"],
  "workers resume": ["“Resume” on the Workers page", "workers"],
  "workers running": ["the Workers page", "workers"],
  "workers list": ["the Workers page", "workers"],
  "versions resume": ["“Resume” on the Workers page", "workers"],
  "versions move": ["“Move runs” on the Workers page", "workers"],
  "versions list": ["the Workers page", "workers"],
  "notify list": ["the Notifications page", "notifications"],
  "apikey list": ["the Cluster page", "cluster"],
  "apikey create": ["“Create key” on the Cluster page", "cluster"],
  "apikey revoke": ["“Revoke” on the Cluster page", "cluster"],
};
/** The lists that stand in for an execution's page, if the advice is about many. */
const STATES = /** @type {Record<string, string>} */ ({
  "parked list": "parked",
  "execution resume": "paused",
});

/**
 * What some advice is about, as far as the page knows.
 * @typedef {{queue?: string | null, execution?: string | null, schedule?: string | null, limit?: string | null}} About
 */

/**
 * @param {string} code
 * @param {About} about
 */
function control(code, about) {
  const [program, noun, verb, argument = ""] = code.split(" ");
  const command = `${noun} ${verb}`;
  if (program !== "timeball" || !(command in CONTROLS)) return html`<code>${code}</code>`;
  const [text, section, kind] = CONTROLS[command];
  // An option, or a placeholder such as NAME, names no object.
  const given = /^(-|[A-Z]*$)/.test(argument) ? null : argument;
  const id = kind && (given ?? about[kind]);
  const isList = !id && command in STATES;
  const query = isList ? { queue: about.queue, state: STATES[command] } : {};
  return html`<a href=${href(section, id ?? "", query)}>${text}</a>`;
}

/**
 * @param {string} text With code between backticks.
 * @param {About} [about]
 */
export function advice(text, about = {}) {
  return text.split(/`([^`]+)`/).map((part, at) => (at % 2 ? control(part, about) : part));
}
