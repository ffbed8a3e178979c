/** Creates a named schedule for a task. */

import { formDialog } from "../../components/actions.js";
import { field } from "../../components/forms.js";
import { ApiError, get, path, send } from "../../lib/api.js";
import { html } from "../../lib/html.js";
import { href, navigate } from "../../lib/router.js";
import { jobOf, TaskFields } from "../tasks/new-job.js";
import { buildSchedule, Editor } from "./editor.js";

/** @type {Api.Cron} */
const NIGHTLY = { type: "cron", expression: "0 3 * * *", overlap: "skip", catch_up: "one" };

/**
 * The job of `put_schedule("bob")` has another name than `bob`, so the node would create a second.
 * @param {string} name
 * @param {string} task
 * @param {string | undefined} queue
 */
async function refuseTwin(name, task, queue) {
  const query = { search: name, task, queue, fires: 0, outcomes: 0 };
  /** @type {Api.ScheduleList | undefined} */
  const found = await get("v1/schedules", query).catch(() => undefined); // the node also warns
  if (found?.schedules.some((one) => one.given_name === name))
    throw new Error(`The program has put a schedule ${name} for this task: edit that one.`);
}

export function createDialog() {
  /** @param {Record<string, string>} values */
  async function submit(values) {
    const name = values.name;
    // A task's debounce merges only its enqueues.
    const job = { ...(await jobOf(values)), debounce: undefined, schedule: buildSchedule(values) };
    await refuseTwin(name, values.task, job.queue);
    /** @type {Api.JobChanged} */
    const created = await send("PUT", path`v1/jobs/by-name/${name}`, job, {
      "If-None-Match": "*",
    }).catch((error) => {
      const taken = error instanceof ApiError && error.status === 412;
      throw taken ? new Error(`A schedule named ${name} exists: choose another name.`) : error;
    });
    navigate(href("schedules", created.job_id));
    return `Created schedule ${name}.`;
  }
  return formDialog(
    { title: "New schedule", confirm: "Create schedule", wide: true, tall: true, submit },
    html`${field("Name", "name", "", { required: true, pattern: ".*\\S.*", placeholder: "reports.nightly" })}
      <${TaskFields} />
      <${Editor} schedule=${NIGHTLY} />`,
  );
}
