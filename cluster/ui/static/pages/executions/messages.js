/** Sends a message or a request to an execution. */

import { formDialog, showDialog } from "../../components/actions.js";
import { doubt } from "../../components/form-problems.js";
import { field, jsonField } from "../../components/forms.js";
import { codeBlock } from "../../components/values.js";
import { get, path, send } from "../../lib/api.js";
import { parseVerbatim, showJson } from "../../lib/json.js";
import { errorText } from "./results.js";

const POLL_MS = 250;
const POLLS = 40;

/** With one id, a form sends one message however often it is submitted. */
export function newMessageId() {
  return crypto.getRandomValues(new Uint32Array(4)).join("-");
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
 */
export function sendDialog(id, waits) {
  const messageId = newMessageId();
  /** @param {Record<string, string>} values */
  async function submit(values) {
    const body = { execution_id: id, ...enteredMessage(values, waits), message_id: messageId };
    /** @type {Api.MessageSent} */
    const { duplicate } = await send("POST", "v1/messages", body);
    return duplicate
      ? "An earlier attempt sent it, with the values that the form had then."
      : "Sent the message.";
  }
  return formDialog({ title: "Send a message", confirm: "Send", submit }, messageFields(waits));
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
 */
export function askDialog(id, waits) {
  let messageId = newMessageId();
  /** @param {Record<string, string>} values */
  async function submit(values) {
    const body = { execution_id: id, ...enteredMessage(values, waits), message_id: messageId };
    /** @type {Api.RequestView} */
    let request = await send("POST", "v1/requests", body);
    for (let polls = 0; request.status === "pending" && polls < POLLS; polls++) {
      await new Promise((resolve) => setTimeout(resolve, POLL_MS));
      request = await get(path`v1/executions/${request.execution_id}/reply`, {
        message_id: messageId,
      });
    }
    if (request.status === "pending")
      throw new Error("It has the request, but has not replied yet. Submit again to wait longer.");
    messageId = newMessageId();
    if (request.status !== "replied") throw new Error(whyNoReply(request));
    const reply = codeBlock("Reply", showJson(request.result ?? null, 2));
    showDialog(formDialog({ title: `Reply to ${values.name}` }, reply));
    return undefined;
  }
  return formDialog(
    { title: "Ask the task", confirm: "Send request", submit },
    messageFields(waits),
  );
}
