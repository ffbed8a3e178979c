/** Edits a job's arguments, for a copy or in a schedule. The node applies the edit, so nothing else changes. */

import { caveat, formDialog } from "../../components/actions.js";
import { jsonField } from "../../components/forms.js";
import { getCurrent, getVerbatim, ifMatch, path, send } from "../../lib/api.js";
import { html } from "../../lib/html.js";
import { isObject, LARGE_CHARACTERS, parseVerbatim, toJson } from "../../lib/json.js";
import { href, navigate } from "../../lib/router.js";
import { nameOf } from "../schedules/controls.js";
import { ownerNotice } from "../schedules/editor.js";
import { seenJob } from "../schedules/seen.js";
import { isCall, MASK, maskedArguments, sensitiveNames } from "./arguments.js";
import { argumentFields, declarationFor, declarationsOf, enteredArguments } from "./schema-form.js";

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
 * Returns the fields that edit a payload, and the function that makes a request of their values.
 * @param {any} payload Verbatim.
 * @param {string} queue
 */
async function payloadForm(payload, queue) {
  /** @type {any} */
  const shown = editable(maskedArguments(payload));
  const hidden = sensitiveNames(payload);
  const hint = hidden.length
    ? `JSON. A sensitive value stays as it was unless you replace its ${MASK}.`
    : "JSON.";
  if (!isObject(shown)) {
    const options = { object: false, rows: 10, hint };
    return {
      fields: jsonField("Payload", "payload", toJson(shown, 2), options),
      request: (/** @type {Record<string, string>} */ values) =>
        changes(shown, parseVerbatim(values.payload)),
    };
  }
  const hasNames = isCall(payload) && !("$stored" in shown);
  const declared = declarationFor(hasNames ? await declarationsOf(payload.task) : [], queue);
  /** @param {Record<string, string>} values */
  function request(values) {
    const edited = enteredArguments(values);
    const moved = Object.keys(edited).find((name) => edited[name] === MASK && shown[name] !== MASK);
    if (hidden.length && moved)
      throw new Error(`Enter the value of ${moved}: ${MASK} cannot move to another name.`);
    return changes(shown, edited);
  }
  return { fields: argumentFields(declared?.definition, { stored: shown, hint }), request };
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
  const { fields, request } = await payloadForm(await payloadOf(job, id), queue);
  /** @param {Record<string, string>} values */
  async function submit(values) {
    /** @type {Api.JobCreated} */
    const created = await send("POST", path`v1/jobs/${id}/rerun`, request(values));
    navigate(href("executions", created.execution_id));
    return "Submitted a new job.";
  }
  return formDialog(
    { title: `Rerun ${task || "this job"}`, confirm: "Submit job", submit },
    html`<p>
        This submits a new job to queue ${queue}, with the same options and headers.
        ${idempotency_key && " It has no idempotency key."}
        ${debounce && " It is not debounced."}
        ${timetable && " It runs once, for the time of this run, outside the schedule and its overlap policy."}
      </p>
      ${fields}`,
  );
}

/**
 * @param {string} id A schedule's job.
 * @returns {Promise<import("../../lib/html.js").View>}
 */
export async function argumentsDialog(id) {
  const target = path`v1/jobs/${id}`;
  /** @type {Api.JobView} */
  const job = await getCurrent(target); // first, so that its version is not newer than the payload
  const { payload } = await getVerbatim(`${target}?consistency=strong`);
  const { fields, request } = await payloadForm(payload, job.queue);
  /** @param {Record<string, string>} values */
  async function submit(values) {
    /** @type {Api.JobChanged} */
    const { status } = await send("PATCH", target, request(values), ifMatch(job.version));
    if (status === "unchanged") return caveat("Nothing was changed.");
    return `Saved the arguments of ${nameOf(job)}.`;
  }
  const seen = seenJob(job, () => argumentsDialog(id));
  return formDialog(
    { title: `Arguments of ${nameOf(job)}`, confirm: "Save", submit, seen },
    html`${ownerNotice(job)}<p>Runs that have started keep their arguments.</p>${fields}`,
  );
}
