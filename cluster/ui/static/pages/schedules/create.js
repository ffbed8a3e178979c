/** Creates a named schedule for a task. */

import { formDialog } from "../../components/actions.js";
import { field } from "../../components/forms.js";
import { ApiError, path, sendingOnce } from "../../lib/api.js";
import { html } from "../../lib/html.js";
import { href, navigate } from "../../lib/router.js";
import { jobOf, TaskFields } from "../tasks/new-job.js";
import { buildSchedule, Editor } from "./editor.js";

/** @type {Api.Cron} */
const NIGHTLY = { type: "cron", expression: "0 3 * * *", overlap: "skip", catch_up: "one" };

export function createDialog() {
  const send = sendingOnce();
  /** @param {Record<string, string>} values */
  async function submit(values) {
    const name = values.name.trim();
    // A task's debounce merges only its enqueues.
    const job = { ...(await jobOf(values)), debounce: undefined, schedule: buildSchedule(values) };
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
    { title: "New schedule", confirm: "Create schedule", wide: true, submit },
    html`${field("Name", "name", "", { required: true, pattern: ".*\\S.*", placeholder: "reports.nightly" })}
      <${TaskFields} />
      <${Editor} schedule=${NIGHTLY} />`,
  );
}
