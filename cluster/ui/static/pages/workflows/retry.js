/** Retries workflows, after a confirmation that lists the steps that run again. */

import { caveat, formDialog } from "../../components/actions.js";
import { notice } from "../../components/layout.js";
import { ApiError, getCurrent, ifMatch, messageOf, path, send } from "../../lib/api.js";
import { count, plural } from "../../lib/format.js";
import { html } from "../../lib/html.js";

/** @import {View} from "../../lib/html.js" */

const NAMES_SHOWN = 50;
const KINDS = /** @type {const} */ ([
  ["repeated", "Succeeded, but will run again"],
  ["restarted", "Start from the beginning, without their checkpoints"],
  ["retried", "Get new attempts, and keep their checkpoints"],
  ["unstarted", "Have not run yet"],
]);

/**
 * Lists names, and says how many of `total` it leaves out.
 * @param {readonly string[]} names
 * @param {number} total
 */
export function stepList(names, total = names.length) {
  const shown = names.slice(0, NAMES_SHOWN);
  return (
    shown.join(", ") + (total > shown.length ? ` and ${count(total - shown.length)} more` : "")
  );
}

/** @param {Api.RetryPreview[]} previews */
function effects(previews) {
  return KINDS.map(([kind, text]) => {
    const total = previews.reduce((sum, one) => sum + one[kind].count, 0);
    if (!total) return null;
    const names = stepList([...new Set(previews.flatMap((one) => one[kind].names))], total);
    const line = html`<strong>${text}:</strong> ${names}`;
    return kind === "repeated" || kind === "restarted"
      ? notice("warning", line)
      : html`<p>${line}</p>`;
  });
}

/**
 * @param {string} id
 * @param {Api.RetryPreview} preview
 */
async function retry(id, { retries }) {
  /** @type {Api.WorkflowChanged} */
  const { status } = await send("POST", path`v1/workflows/${id}/retry`, {}, ifMatch(retries));
  return status === "changed";
}

/**
 * @param {string} id
 * @returns {Promise<Api.RetryPreview>}
 */
function previewOf(id) {
  return getCurrent(path`v1/workflows/${id}/retry`);
}

/**
 * @param {string} id
 * @returns {Promise<View>}
 */
export async function retryDialog(id) {
  const preview = await previewOf(id);
  const submit = async () =>
    (await retry(id, preview)) ? "The workflow runs again." : caveat("It has succeeded meanwhile.");
  const seen = { facts: { Retries: preview.retries }, again: () => retryDialog(id) };
  return formDialog(
    { title: `Retry workflow ${id}?`, confirm: "Retry workflow", submit, seen },
    html`<p>The steps that failed or were cancelled run again, and so does each step after them.</p>
      ${effects([preview])}`,
  );
}

/** @param {string[]} steps The workflow's id for each dead step. */
export async function retryAllDialog(steps) {
  /** @type {Map<string, Api.RetryPreview>} */
  const left = new Map();
  for (const id of new Set(steps)) left.set(id, await previewOf(id));
  const total = left.size;
  let retried = 0;
  const problems = /** @type {string[]} */ ([]);
  async function submit() {
    for (const [id, preview] of left) {
      try {
        if (await retry(id, preview)) retried += 1;
        else problems.push(`Workflow ${id} has succeeded.`);
      } catch (error) {
        if (!(error instanceof ApiError) || error.transient) throw error;
        problems.push(messageOf(error));
      }
      left.delete(id);
    }
    const report = `Retried ${plural(retried, "workflow")}.`;
    if (!problems.length) return report;
    return caveat(`${report} ${count(problems.length)} could not be. ${problems[0]}`);
  }
  const amount = plural(total, "workflow");
  return formDialog(
    { title: `Retry ${amount}?`, confirm: `Retry ${amount}`, submit },
    html`<p>A step of a workflow cannot be retried alone, which left ${plural(steps.length, "dead letter")}.</p>
      ${effects([...left.values()])}`,
  );
}
