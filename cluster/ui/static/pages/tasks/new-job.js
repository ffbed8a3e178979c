/** The fields that describe a new job of a task, and the dialog that runs one. */

import { caveat, formDialog } from "../../components/actions.js";
import { InputError } from "../../components/form-problems.js";
import { field, jsonField } from "../../components/forms.js";
import { notice } from "../../components/layout.js";
import { get, messageOf, newId, path, postQuery, send } from "../../lib/api.js";
import { batchLimits, plural } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { isObject, parseVerbatim, toJson } from "../../lib/json.js";
import { usePoll } from "../../lib/polling.js";
import { href, navigate } from "../../lib/router.js";
import { now } from "../../lib/time.js";
import { useEffect, useState } from "../../vendor/preact-hooks.js";
import { OWNER_TAG } from "../schedules/controls.js";
import { djangoCall, MASK, maskedArguments, sensitiveNames } from "./arguments.js";
import { argumentFields, declarationFor, declarationsOf, enteredArguments } from "./schema-form.js";

const TYPING_PAUSE_MS = 250;
/** The tag by which Django finds one job's result. */
const RESULT_TAG = "django:";

/**
 * Finds the newest job of a task. If the task is not declared, nothing else shows its options.
 * @param {string} task
 * @returns {Promise<Api.JobView | undefined>}
 */
async function earlierJob(task) {
  /** @type {Api.JobList} */
  const { jobs } = await get("v1/jobs", { task, limit: 1 });
  if (jobs.length) return jobs[0];
  /** @type {Api.SearchPage} */
  const { executions } = await get("v1/history/executions", { task, state: "any", limit: 1 });
  return executions[0] && get(path`v1/jobs/${executions[0].job_id}`);
}

/** @param {Api.JobView | undefined} job */
function optionsOf(job) {
  if (!job) return {};
  const { retry, timeout_ms, priority, requires, expires_after_ms, deadline_ms } = job;
  const tags = job.tags?.filter((tag) => !tag.startsWith(OWNER_TAG) && !tag.startsWith(RESULT_TAG));
  const { concurrency_key, partition_key, cleanup_timeout_ms, hold_key, limits } = job;
  const options = {
    timeout_ms,
    priority,
    concurrency_key,
    partition_key,
    requires,
    tags,
    expires_after_ms,
    deadline_ms,
    cleanup_timeout_ms,
    hold_key: job.holds_until_dead ? "until_dead" : hold_key,
    pin: job.pin,
    limits,
    retry,
    on_end: job.on_end,
  };
  return Object.fromEntries(
    Object.entries(options).filter(([, value]) => value != null && String(value) !== ""),
  );
}

/**
 * Wraps the arguments of a Django task as its earlier job did.
 * @param {Api.JobView | undefined} job
 * @param {Record<string, unknown>} values
 */
function inFormOf(job, values) {
  const call = djangoCall(job?.payload);
  if (!call) return values;
  const { args = [], ...kwargs } = values;
  const { backend, priority } = call;
  return { call: { args, kwargs, backend, priority, enqueued_at: new Date(now()).toISOString() } };
}

/**
 * Returns the job that `TaskFields` describe. The user may submit before its options are shown.
 * @param {Record<string, string>} values
 */
export async function jobOf(values) {
  const { task, queue, options, edited } = values;
  if (values.declared) return jobOfDeclared(values);
  if ((await declarationsOf(task)).length) {
    throw new Error("The task's own fields were not loaded yet: fill them in, and submit again.");
  }
  const earlier = await earlierJob(task);
  const sensitive = sensitiveNames(earlier?.payload);
  const chosen = edited ? parseVerbatim(options) : optionsOf(earlier);
  const masked = Object.keys(chosen).filter((name) => toJson(chosen[name]).includes(MASK));
  if (sensitive.length && masked.length) {
    throw new Error(`Enter ${masked.join(" and ")} under Options: ${MASK} is a masked value.`);
  }
  return {
    ...chosen,
    queue,
    payload: {
      task,
      args: inFormOf(earlier, enteredArguments(values)),
      ...(sensitive.length && { sensitive }),
    },
  };
}

/**
 * Returns the call that `TaskFields` describe for a declared task, in the queue that declares it.
 * @param {Record<string, string>} values
 */
function callOf(values) {
  const args = enteredArguments(values);
  return { ...parseVerbatim(values.options), queue: values.declared, args };
}

/**
 * Returns the job that the node makes of such a call, for a schedule, a message or another queue.
 * @param {Record<string, string>} values
 * @returns {Promise<Api.NewJob>}
 */
async function jobOfDeclared(values) {
  const target = path`v1/tasks/${values.task}/preview`;
  const { job } = await postQuery(target, callOf(values), parseVerbatim);
  return { ...job, queue: values.queue };
}

/**
 * Says why a job would wait, if it would. A worker that names no tasks takes any.
 * @param {Api.WorkerList | undefined} list
 * @param {string} task
 * @param {string} queue
 */
function missingWorker(list, task, queue) {
  if (!list || list.cursor || !task) return null;
  const serving = list.workers.filter((one) => !queue || one.queues.includes(queue));
  const able = serving.filter((one) => !one.tasks.length || one.tasks.includes(task));
  if (able.some((one) => one.instruction !== "quiet")) return null;
  const subject = `the task ${task}${queue && ` in queue ${queue}`}`;
  const text = able.length
    ? `Only quiet workers have ${subject}. Its jobs will wait until you resume one.`
    : `No worker has ${subject}. Its jobs will wait until one does.`;
  return notice("warning", text);
}

/**
 * @param {string} id
 * @param {string[]} names
 */
function suggestions(id, names) {
  return html`<datalist id=${id}>${[...new Set(names)].sort().map((name) => html`<option value=${name} />`)}</datalist>`;
}

/** @param {string} task */
function useTask(task) {
  /** @typedef {{task?: string, job?: Api.JobView, declared?: Api.TaskView[], problem?: string}} Found */
  const [found, setFound] = useState(/** @type {Found} */ ({}));
  useEffect(() => {
    let current = Boolean(task);
    const timer = setTimeout(async () => {
      if (!current) return;
      const result = await Promise.all([earlierJob(task), declarationsOf(task)]).then(
        ([job, declared]) => ({ job, declared }),
        (error) => ({ problem: messageOf(error) }),
      );
      if (current) setFound({ task, ...result });
    }, TYPING_PAUSE_MS);
    return () => {
      current = false;
      clearTimeout(timer);
    };
  }, [task]);
  return found.task === task ? found : {};
}

/** @param {{name: string, queue: string, definition: Api.TaskDefinition}} declaration */
function declaredFields({ name, queue, definition }) {
  const computed = definition.limits?.filter((one) => one.computed) ?? [];
  const limits = computed.map(({ name }) => ({ name, key: "", cost: 1 }));
  const warnings = [
    limits.length > 0 &&
      "Its code computes the key or the cost of a limit: enter them under Options.",
    definition.has_hooks && "Its before_enqueue hooks and create middleware will not run.",
  ];
  const batch = definition.options?.batch;
  const per = definition.batch_per?.length ? `, per ${definition.batch_per.join(" and ")}` : "";
  const example = toJson(limits.length ? { limits } : { priority: 9, idempotency_key: "once" });
  return html`<div class="stack" key="${queue}/${name}">
    <input type="hidden" name="declared" value=${queue} />
    ${definition.description && html`<p class="muted">${definition.description}</p>`}
    ${batch && html`<p class="muted">It runs in batches of ${batchLimits(batch)}${per}.</p>`}
    ${argumentFields(definition)}
    ${warnings.map((text) => text && notice("warning", text))}
    <details class="field" open=${limits.length > 0}>
      <summary>Options</summary>
      ${jsonField("Job options", "options", "{}", {
        object: true,
        rows: 3,
        hint: `The options in its code apply. JSON replaces some, such as ${example}.`,
      })}
    </details>
  </div>`;
}

/** @param {{children?: import("../../lib/html.js").View}} props Further fields. */
export function TaskFields({ children }) {
  const [task, setTask] = useState("");
  const [typed, setTyped] = useState(/** @type {{task: string, queue: string} | null} */ (null));
  const [editedFor, setEditedFor] = useState(/** @type {string | null} */ (null));
  /** @type {import("../../lib/polling.js").Polled<Api.WorkerList>} */
  const { data: list } = usePoll(() => get("v1/workers", { limit: 1_000 }), [], 5_000);
  /** @type {import("../../lib/polling.js").Polled<Api.TaskList>} */
  const { data: catalog } = usePoll(() => get("v1/tasks", { limit: 1_000 }), [], 60_000);
  const { task: found, job, declared = [], problem } = useTask(task);
  const workers = list?.workers ?? [];
  const served = [
    ...new Set(workers.flatMap((one) => (one.tasks.includes(task) ? one.queues : []))),
  ];
  const own = declared[0]?.queue ?? job?.queue ?? (found && served.length === 1 ? served[0] : "");
  // A queue that was typed for another task yields to this task's own.
  const queue = typed && ([task, ""].includes(typed.task) || !own) ? typed.queue : own;
  const declaration = declarationFor(declared, queue.trim());
  const earlierArguments = job && maskedArguments(job.payload);
  const names = isObject(earlierArguments) ? Object.keys(earlierArguments).join(", ") : "";
  const textOf = (/** @type {Event} */ event) =>
    /** @type {HTMLInputElement} */ (event.target).value;
  const edited = editedFor === task;
  const origin = job
    ? `The options are those of its latest job, ${job.job_id}: ${plural(job.retry.max_attempts ?? 0, "attempt")}.`
    : "No earlier job shows this task's options. Those in its code, such as max_attempts, will not apply unless you enter them.";
  const hint = names ? `JSON. Its latest job had: ${names}.` : undefined;
  const undeclaredFields = html`${argumentFields(undefined, { hint })}
    <details class="field" onInput=${() => setEditedFor(task)}>
      <summary>Options</summary>
      <input type="hidden" name="edited" value=${edited ? "yes" : ""} />
      <div key=${task}>
        ${jsonField("Job options", "options", toJson(optionsOf(job), 2), {
          object: true,
          rows: 8,
          hint: 'JSON, such as {"retry": {"max_attempts": 1}, "timeout_ms": 60000}.',
        })}
      </div>
    </details>`;
  const optionsNotice = notice(job && !problem ? "info" : "warning", problem ?? origin);
  // The notices arrive late, so they come last, where they push no control away from the pointer.
  return html`<div class="stack">
    <div class="pair">
      ${field("Task", "task", "", {
        required: true,
        pattern: ".*\\S.*",
        list: "tasks",
        onInput: (/** @type {Event} */ event) => setTask(textOf(event).trim()),
      })}
      ${field("Queue", "queue", "", {
        required: true,
        list: "queues",
        value: queue,
        onInput: (/** @type {Event} */ event) => setTyped({ task, queue: textOf(event) }),
      })}
    </div>
    ${suggestions("tasks", [
      ...workers.flatMap((one) => one.tasks),
      ...(catalog?.tasks ?? []).map((one) => one.name),
    ])}
    ${suggestions("queues", served.length ? served : workers.flatMap((one) => one.queues))}
    ${declaration ? declaredFields(declaration) : undeclaredFields}
    ${children}
    ${found && missingWorker(list, task, queue.trim())}
    ${found && !declaration && !edited && optionsNotice}
  </div>`;
}

/** @param {Api.JobCreated} created */
function createdReport({ status, merged, job_id: id }) {
  if (merged) return caveat(`No new job: this was merged into debounced job ${id}, which waits.`);
  if (status === "duplicate") return caveat(`No new job: job ${id} was submitted with this key.`);
  return "Submitted a new job.";
}

export function runTaskDialog() {
  const messageId = newId();
  /** @param {Record<string, string>} values */
  async function sendOrStart(values) {
    const { key: idempotency_key, message: name, message_value: value } = values;
    for (const each of ["key", "message", "message_value"])
      if (!values[each]) throw new InputError(each, "a message needs it");
    const message = { idempotency_key, name, value: parseVerbatim(value), message_id: messageId };
    /** @type {Api.MessageSent} */
    const sent = await send("POST", "v1/messages", { ...message, job: await jobOf(values) });
    navigate(href("executions", sent.execution_id));
    return sent.job?.merged ? "Sent the message to the key's job." : "Submitted a new job.";
  }
  /** @param {Record<string, string>} values */
  async function submit(values) {
    if (values.key || values.message || values.message_value) return sendOrStart(values);
    /** @type {Api.JobCreated} */
    const created =
      values.declared === values.queue
        ? await send("POST", path`v1/tasks/${values.task}/jobs`, callOf(values))
        : await send("POST", "v1/jobs", await jobOf(values));
    navigate(href("executions", created.execution_id));
    return createdReport(created);
  }
  return formDialog(
    { title: "Run a task", confirm: "Submit job", tall: true, submit },
    html`<${TaskFields}>
      <details class="field">
        <summary>Send or start</summary>
        <p>The message goes to the unfinished job that has this key, or else to a new one.</p>
        <div class="pair">
          ${field("Key", "key", "", { exact: true, api: "idempotency_key" })}
          ${field("Message name", "message", "", { exact: true, api: "name" })}
        </div>
        ${jsonField("Message value", "message_value", "", { rows: 3, object: false, optional: true, api: "value", hint: "JSON." })}
      </details>
    <//>`,
  );
}
