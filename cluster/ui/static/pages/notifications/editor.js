/** The dialog that creates or edits a notification rule. */

import { caveat, formDialog } from "../../components/actions.js";
import { factsOf } from "../../components/conflicts.js";
import {
  checkbox,
  choice,
  durationField,
  durationValue,
  field,
  formValues,
} from "../../components/forms.js";
import { notice } from "../../components/layout.js";
import { ApiError, BASE_URL, get, getVerbatim, ifMatch, path, send } from "../../lib/api.js";
import { splitList } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { canOnCluster, directoryUrl, proxiedUrls } from "../../lib/session.js";
import { useState } from "../../vendor/preact-hooks.js";
import {
  argumentFields,
  declarationFor,
  declarationsOf,
  enteredArguments,
} from "../tasks/schema-form.js";

/** @import {View} from "../../lib/html.js" */
/** @typedef {Api.NotificationRuleView} Rule */
/** @typedef {"queues" | "tasks" | "tags" | "schedules" | "workflows"} FilterName */
/** @typedef {{text: string, filters: FilterName[], wait?: [label: string, ms: number]}} Kind */

export const RULES = "v1/notification-rules";
export const MAIL_TASK = "timeball.notify.mail";
export const SLACK_TASK = "timeball.notify.slack";
export const DEFAULT_QUEUE = "notifications";
/** @type {FilterName[]} */
const JOB_FILTERS = ["queues", "tasks", "tags", "schedules"];
/**
 * @satisfies {Record<Api.ConditionKind, Kind>}
 * @type {Record<string, Kind>}
 */
const CONDITIONS = {
  job_died: { text: "A job dies", filters: JOB_FILTERS },
  workflow_failed: { text: "A workflow fails", filters: ["queues", "schedules", "workflows"] },
  schedule_overdue: {
    text: "A schedule is overdue",
    filters: JOB_FILTERS,
    wait: ["Without a success for", 3_600_000],
  },
  queue_stuck: { text: "A queue is stuck", filters: ["queues"], wait: ["Stuck for", 300_000] },
  cluster_near_limit: { text: "The cluster is near a limit, or a node has a problem", filters: [] },
};
const CHANNELS = { mail: "Mail", slack: "Slack", task: "Your own task or runner" };

/** @param {Rule["job"]} job */
export function channelOf({ task }) {
  return task === MAIL_TASK ? "mail" : task === SLACK_TASK ? "slack" : "task";
}

/**
 * What the form does not show, such as the job's retry policy, stays as it was.
 * @param {Record<string, string>} values
 * @param {Rule | undefined} rule
 * @param {Record<string, unknown>} args The rule's arguments, with exact numbers.
 */
function definitionOf(values, rule, args) {
  const { filters, wait } = CONDITIONS[values.kind];
  const kept = rule && channelOf(rule.job) === values.channel ? args : {};
  /** @type {(name: FilterName) => readonly string[]} */
  const patterns = (name) => {
    const before = rule?.condition[name] ?? []; // a name in it may contain a comma
    return values[name] === before.join(", ") ? before : splitList(values[name]);
  };
  const call =
    values.channel === "mail"
      ? { task: MAIL_TASK, args: { ...kept, to: splitList(values.to) } }
      : values.channel === "slack"
        ? { task: SLACK_TASK, args: { ...kept, webhook: values.webhook || undefined } }
        : { task: values.task, args: enteredArguments(values) };
  return {
    condition: {
      kind: values.kind,
      ...Object.fromEntries(filters.map((name) => [name, patterns(name)])),
      ...(wait && !values.by && { for_ms: durationValue(values, "wait") }),
    },
    by: values.by || undefined,
    job: { ...rule?.job, ...call, queue: values.queue },
    group_ms: durationValue(values, "group"),
    send_cleared: "send_cleared" in values,
    include_output: "include_output" in values,
    ui_url: values.ui_url,
    owner: rule?.owner,
  };
}

/** @param {{rule?: Rule, args: Record<string, unknown>, tasks: Api.TaskView[]}} props */
function RuleFields({ rule, args, tasks }) {
  const initial = {
    kind: rule?.condition.kind ?? "job_died",
    channel: rule ? channelOf(rule.job) : "mail",
    task: rule?.job.task ?? "",
    by: rule?.by ?? "",
  };
  const [values, setValues] = useState(/** @type {Record<string, string>} */ (initial));
  const { kind, channel, task } = values;
  const isOwn = channel === "task";
  const isSameChannel = channel === initial.channel;
  const named = tasks.filter(({ name }) => isOwn && name === task);
  const declared = declarationFor(named, rule?.job.queue ?? "");
  // A runner takes every job of its queue, so it must not get the one for mail and Slack.
  const keptQueue = isOwn === (initial.channel === "task") ? rule?.job.queue : undefined;
  const queue = keptQueue ?? (isOwn ? (declared?.queue ?? "") : DEFAULT_QUEUE);
  const stored = isSameChannel && (!declared || task === initial.task) ? args : {};
  const { filters, wait } = CONDITIONS[kind];
  const kinds = Object.entries(CONDITIONS)
    .filter(([name]) => name !== "cluster_near_limit" || canOnCluster("admin"))
    .map(([name, { text }]) => [name, text]);
  const filterField = (/** @type {FilterName} */ name) =>
    html`<div key=${name}>
      ${field(name[0].toUpperCase() + name.slice(1), name, rule?.condition[name]?.join(", "), { placeholder: "All", format: "commas", api: `condition.${name}` })}
    </div>`;
  const isSchedule = kind === "schedule_overdue";
  const byHint = "A time of day in the schedule's zone, by which its last run must have succeeded.";
  const waitMs = kind === initial.kind ? rule?.condition.for_ms : null;
  const onInput = (/** @type {Event} */ event) => setValues(formValues(event));
  return html`<div class="columns" onInput=${onInput}>
    <div class="stack">
      ${!rule && field("Name", "name", "", { required: true, placeholder: "on-call" })}
      ${choice("Notify when", "kind", initial.kind, Object.fromEntries(kinds))}
      ${
        filters.length > 0 &&
        html`<div class="pair filter-pairs">${filters.map(filterField)}</div>
          <small>Names, or prefixes such as billing-*, separated by commas.</small>`
      }
      ${isSchedule && field("Not done by (optional)", "by", values.by ?? initial.by, { type: "time", hint: byHint })}
      ${wait && !(isSchedule && (values.by ?? initial.by)) && html`<div key=${kind}>${durationField(wait[0], "wait", waitMs ?? wait[1], { api: "condition.for_ms" })}</div>`}
      ${checkbox("Also say when it has cleared", "send_cleared", rule?.send_cleared ?? true)}
      ${kind === "job_died" && checkbox("Include the end of the job's output", "include_output", rule?.include_output)}
    </div>
    <div class="stack">
      ${choice("Deliver by", "channel", initial.channel, CHANNELS)}
      <div class="stack" key=${channel}>
        ${channelFields(channel, isSameChannel ? initial.task : "", stored, declared)}
      </div>
      <div class="pair">
        <div key=${isOwn}>${field("Queue of the notifications", "queue", queue, { required: true })}</div>
        ${durationField("Group events for", "group", rule?.group_ms ?? 60_000)}
      </div>
      ${linksField(rule?.ui_url)}
    </div>
  </div>`;
}

/** @param {string | undefined} stored */
function linksField(stored) {
  const own = directoryUrl() || proxiedUrls ? "" : `${BASE_URL}ui/`;
  const placeholder = directoryUrl() ? "No links" : "The leader's web UI";
  return field("Links begin with", "ui_url", stored ?? own, { placeholder });
}

/**
 * @param {string} channel
 * @param {string | undefined} task
 * @param {Record<string, unknown>} args
 * @param {Api.TaskView | undefined} declared
 */
function channelFields(channel, task, args, declared) {
  if (channel === "mail") {
    const hint = "Mail addresses, separated by commas.";
    return field("To", "to", [args.to ?? []].flat().join(", "), {
      required: true,
      hint,
      format: "commas",
      api: "args.to",
    });
  }
  if (channel === "slack") {
    return field("Webhook name (optional)", "webhook", String(args.webhook ?? ""), {
      pattern: "[\\w\\-]*",
      title: "A name such as billing, not the address",
      hint: "Its address is a secret. The worker reads it from TIMEBALL_SLACK_URL, or from TIMEBALL_SLACK_URL_NAME.",
    });
  }
  return [
    field("Task", "task", task, {
      hint: "Leave it empty for a runner, and give that a queue of its own.",
    }),
    html`<div key=${declared?.name}>
      ${argumentFields(declared?.definition, { stored: args, supplied: "notification", hint: "JSON." })}
    </div>`,
    html`<small>The argument notification is added. Everyone who can read the rule sees the others.</small>`,
  ];
}

/**
 * Reads a rule as it is now: the page's list may be some seconds old.
 * @param {string} name
 * @param {(target: string) => Promise<Api.NotificationRuleList>} read
 */
async function currentRule(name, read = get) {
  return (await read(`${RULES}?consistency=strong`)).rules.find((one) => one.name === name);
}

/**
 * A dialog's `seen` for a rule.
 * @param {Rule} rule
 * @param {(rule: Rule) => View | Promise<View>} dialog
 */
export function seenRule(rule, dialog) {
  const { args, queue, ...job } = rule.job;
  const { kind, ...condition } = rule.condition;
  const facts = {
    "Notify when": CONDITIONS[kind].text,
    ...factsOf({ ...condition, not_done_by: rule.by, ...job }),
    Arguments: args,
    "Queue of the notifications": queue,
    ...factsOf({
      group_events_for_ms: rule.group_ms,
      say_when_it_has_cleared: rule.send_cleared,
      include_output: rule.include_output,
      links_begin_with: rule.ui_url,
      owner: rule.owner,
    }),
  };
  async function again() {
    const current = await currentRule(rule.name);
    if (!current) throw new Error(`Rule ${rule.name} has been deleted.`);
    return dialog(current);
  }
  return { facts, again };
}

/**
 * @param {string} [edited] The rule's name. Without one, the dialog creates a rule.
 * @returns {Promise<View>}
 */
export async function ruleDialog(edited) {
  // First the rule, so that its version is not newer than the arguments.
  const rule = edited ? await currentRule(edited) : undefined;
  const exact = edited ? await currentRule(edited, getVerbatim) : undefined;
  if (edited && !(rule && exact)) throw new Error(`Rule ${edited} has been deleted.`);
  const args = exact?.job.args ?? {};
  const tasks = await declarationsOf();
  /** @param {Record<string, string>} values */
  async function submit(values) {
    const name = rule?.name ?? values.name;
    const condition = rule ? ifMatch(rule.version) : { "If-None-Match": "*" };
    const definition = definitionOf(values, rule, args);
    /** @type {Api.NotificationRuleChanged} */
    const { status } = await send("PUT", `${RULES}/${path`${name}`}`, definition, condition).catch(
      (error) => {
        const taken = !rule && error instanceof ApiError && error.status === 412;
        throw taken
          ? new Error(`A rule named ${name} exists: edit it, or choose another name.`)
          : error;
      },
    );
    if (status === "unchanged") return caveat("Nothing was changed.");
    return `Saved rule ${name}.`;
  }
  return formDialog(
    {
      title: rule ? `Edit rule ${rule.name}` : "New notification rule",
      confirm: "Save",
      wide: true,
      submit,
      seen: rule && seenRule(rule, () => ruleDialog(rule.name)),
    },
    html`${rule?.owner && notice("warning", `This rule is managed by ${rule.owner}, which will overwrite your changes.`)}
      <${RuleFields} rule=${rule} args=${args} tasks=${tasks} />`,
  );
}
