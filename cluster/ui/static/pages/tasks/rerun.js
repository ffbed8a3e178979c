/** Submits a copy of a job with edited arguments. The node makes the copy, so nothing else changes. */

import { formDialog } from "../../components/actions.js";
import { jsonField } from "../../components/forms.js";
import { getVerbatim, path, send } from "../../lib/api.js";
import { html } from "../../lib/html.js";
import { isObject, LARGE_CHARACTERS, parseVerbatim, toJson } from "../../lib/json.js";
import { href, navigate } from "../../lib/router.js";
import { MASK, maskedArguments, sensitiveNames } from "./arguments.js";

const LARGE = "<too large to edit>";

/**
 * Puts a placeholder in place of each large argument, or of all if the rest is still large.
 * @param {any} values
 */
function editable(values) {
  const small = (/** @type {unknown} */ value) =>
    toJson(value).length > LARGE_CHARACTERS ? LARGE : value;
  if (!isObject(values)) return small(values);
  return small(Object.fromEntries(Object.entries(values).map(([name, one]) => [name, small(one)])));
}

/**
 * Returns the request that turns the shown arguments into the edited ones.
 * @param {any} shown
 * @param {any} edited
 */
function changes(shown, edited) {
  if (!isObject(shown)) return toJson(edited) === toJson(shown) ? {} : { payload: edited };
  const differs = (/** @type {[string, unknown]} */ [name, value]) =>
    !Object.hasOwn(shown, name) || toJson(value) !== toJson(shown[name]);
  return {
    args: Object.fromEntries(Object.entries(edited).filter(differs)),
    remove: Object.keys(shown).filter((name) => !Object.hasOwn(edited, name)),
  };
}

/**
 * Returns the payload that an execution ran with. Its schedule may have been edited since.
 * @param {Api.JobView} job
 * @param {string} id
 */
async function payloadOf({ job_id, timetable, version }, id) {
  if (!timetable || version === 1) return (await getVerbatim(path`v1/jobs/${job_id}`)).payload;
  /** @type {Api.SearchPage} */
  const page = await getVerbatim(path`v1/history/executions?text=${id}&job=${job_id}`);
  const run = page.executions.find((one) => one.execution_id === id);
  if (!run) throw new Error("The arguments of this run are no longer in the history.");
  return run.payload;
}

/**
 * @param {Api.JobView} job
 * @param {string} id The execution.
 */
export async function rerunDialog(job, id) {
  const { queue, task, timetable, idempotency_key, debounce } = job;
  const payload = await payloadOf(job, id);
  const shown = editable(maskedArguments(payload));
  const hidden = sensitiveNames(payload);
  /** @param {Record<string, string>} values */
  async function submit(values) {
    const edited = parseVerbatim(values.args);
    const renamed =
      hidden.length &&
      isObject(shown) &&
      Object.keys(edited).find((name) => edited[name] === MASK && shown[name] !== MASK);
    if (renamed)
      throw new Error(`Enter the value of ${renamed}: ${MASK} cannot move to another name.`);
    /** @type {Api.JobCreated} */
    const created = await send("POST", path`v1/jobs/${id}/rerun`, changes(shown, edited));
    navigate(href("executions", created.execution_id));
    return "Submitted a new job.";
  }
  return formDialog(
    { title: `Rerun ${task || "this job"}`, confirm: "Submit job", submit },
    html`<p>
        This submits a new job to queue ${queue}, with the same options and headers.
        ${idempotency_key && " It has no idempotency key."}
        ${debounce && " It is not debounced."}
        ${timetable && " It runs once, outside the schedule and its overlap policy."}
      </p>
      ${jsonField(isObject(shown) ? "Arguments" : "Payload", "args", toJson(shown, 2), {
        object: isObject(shown),
        rows: 10,
        hint: hidden.length
          ? `JSON. A sensitive value stays as it was unless you replace its ${MASK}.`
          : "JSON.",
      })}`,
  );
}
