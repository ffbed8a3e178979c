/** Sends a message or a request to an execution. */

import { caveat, formDialog, showDialog } from "../../components/actions.js";
import { doubt } from "../../components/form-problems.js";
import { field, jsonField } from "../../components/forms.js";
import { codeBlock } from "../../components/values.js";
import { get, getCurrent, ifMatch, newId, path, send } from "../../lib/api.js";
import { parseVerbatim, showJson } from "../../lib/json.js";
import { dateTime } from "../../lib/time.js";
import { errorText } from "./results.js";

const POLL_MS = 250;
const POLLS = 40;

/**
 * Names the wait that the page showed for a message, so that a later wait does not get it.
 * @param {readonly Api.Wait[]} waits
 * @param {string} name
 */
function ifAwaited(waits, name) {
  const times = waits.filter((one) => one.message === name).map((one) => one.since_at);
  return ifMatch(times.sort()[0]); // the oldest receive gets it
}

/**
 * @param {string} id
 * @param {readonly Api.Wait[]} waits
 * @param {typeof sendDialog} dialog
 */
function seen(id, waits, dialog) {
  const awaited = waits.map(({ kind, name, title, since_at }) =>
    since_at ? `${title || `${kind} ${name}`} since ${dateTime(since_at)}` : kind,
  );
  /** @param {Api.ExecutionView} execution */
  function reopen({ waiting_for, finished_at }) {
    if (finished_at) throw new Error("The execution has ended meanwhile, so nothing was sent.");
    return dialog(id, waiting_for ?? []);
  }
  const again = () => getCurrent(path`v1/executions/${id}`).then(reopen);
  return { facts: { "Waits for": awaited.join(", ") }, again };
}

/** @param {readonly Api.Wait[]} waits */
function awaitedNames(waits) {
  return waits.flatMap(({ message }) => (message && !message.startsWith("$") ? message : []));
}

/**
 * @param {Record<string, string>} values
 * @param {readonly Api.Wait[]} waits
 */
function enteredMessage(values, waits) {
  const { name } = values;
  const awaited = awaitedNames(waits);
  if (awaited.length && !awaited.includes(name))
    doubt(values, `It waits for ${awaited.join(" or ")}, and may never receive ${name}.`);
  return { name, value: parseVerbatim(values.value) };
}

/**
 * The value has no default, because only the task's code knows which type it needs.
 * @param {readonly Api.Wait[]} waits
 */
function messageFields(waits) {
  const hint = 'JSON, such as {"by": "ann"} or "text". The task fails if it expects another type.';
  return [
    field("Name", "name", awaitedNames(waits)[0], { required: true, exact: true }),
    jsonField("Value", "value", "", { hint, rows: 6, object: false }),
  ];
}

/**
 * @param {string} id
 * @param {readonly Api.Wait[]} waits
 * @returns {import("../../lib/html.js").View}
 */
export function sendDialog(id, waits) {
  const messageId = newId();
  /** @param {Record<string, string>} values */
  async function submit(values) {
    const body = { execution_id: id, ...enteredMessage(values, waits), message_id: messageId };
    /** @type {Api.MessageSent} */
    const { duplicate } = await send("POST", "v1/messages", body, ifAwaited(waits, body.name));
    return duplicate
      ? caveat("An earlier attempt sent it, with the values that the form had then.")
      : "Sent the message.";
  }
  return formDialog(
    { title: "Send a message", confirm: "Send", submit, seen: seen(id, waits, sendDialog) },
    messageFields(waits),
  );
}

/** @param {Api.RequestView} request */
function whyNoReply({ status, state, error }) {
  const text = error ? errorText({ error_type: "", message: "", ...error }) : "";
  if (status === "rejected") return `The task has rejected the request. ${text}`;
  if (status === "expired") return "The reply is no longer stored.";
  return `The task will not reply: it has ended or restarted, and is ${state}. ${text}`;
}

/**
 * @param {string} id
 * @param {readonly Api.Wait[]} waits
 * @returns {import("../../lib/html.js").View}
 */
export function askDialog(id, waits) {
  let messageId = newId();
  /** @param {Record<string, string>} values */
  async function submit(values) {
    const body = { execution_id: id, ...enteredMessage(values, waits), message_id: messageId };
    /** @type {Api.RequestView} */
    let request = await send("POST", "v1/requests", body, ifAwaited(waits, body.name));
    for (let polls = 0; request.status === "pending" && polls < POLLS; polls++) {
      await new Promise((resolve) => setTimeout(resolve, POLL_MS));
      request = await get(path`v1/executions/${request.execution_id}/reply`, {
        message_id: messageId,
      });
    }
    if (request.status === "pending")
      throw new Error("It has the request, but has not replied yet. Submit again to wait longer.");
    messageId = newId();
    if (request.status !== "replied") throw new Error(whyNoReply(request));
    const reply = codeBlock("Reply", showJson(request.result ?? null, 2));
    showDialog(formDialog({ title: `Reply to ${values.name}` }, reply));
    return undefined;
  }
  return formDialog(
    { title: "Ask the task", confirm: "Send request", submit, seen: seen(id, waits, askDialog) },
    messageFields(waits),
  );
}
