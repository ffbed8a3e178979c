/** The notification rules with their state, and how to start a worker that delivers them. */

import { actionButton, dialogButton, formDialog } from "../../components/actions.js";
import { Card, empty, loaded, PageHeader } from "../../components/layout.js";
import { table } from "../../components/table.js";
import { ago, badge, codeBlock, link } from "../../components/values.js";
import { get, ifMatch, path, send } from "../../lib/api.js";
import { count } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePoll } from "../../lib/polling.js";
import { can, canSomewhere, connectionCommands } from "../../lib/session.js";
import {
  channelOf,
  DEFAULT_QUEUE,
  MAIL_TASK,
  RULES,
  ruleDialog,
  SLACK_TASK,
  seenRule,
} from "./editor.js";

/** @import {Rule} from "./editor.js" */

export function NotificationsPage() {
  /** @type {import("../../lib/polling.js").Polled<Api.NotificationRuleList>} */
  const polled = usePoll(() => get(RULES), []);
  return html`
    <${PageHeader} title="Notifications">
      ${canSomewhere("admin") && dialogButton("New rule", "", () => ruleDialog())}
    <//>
    <div class="card">${loaded(polled, ({ rules }) => ruleTable(rules))}</div>
    ${polled.data && workerCard(polled.data.rules)}`;
}

/** @param {Rule[]} rules */
function ruleTable(rules) {
  if (!rules.length) {
    return empty(
      "No notification rules",
      "A rule sends mail or a Slack message when a job dies, a workflow fails, a schedule is overdue, a queue is stuck or the cluster is near a limit.",
    );
  }
  return table("Rules", rules, (rule) => rule.name, [
    {
      title: "Rule",
      cell: ({ name, owner }) =>
        html`<strong>${name}</strong>${owner && html`<small>managed by ${owner}</small>`}`,
    },
    { title: "State", cell: state },
    {
      title: "Condition and delivery",
      kind: "fill prose below",
      cell: (rule) => html`${rule.description}<small>${destination(rule.job)}</small>`,
    },
    { title: "Last notification", kind: "prose below", cell: lastNotification },
    canSomewhere("admin") && { title: "Actions", kind: "actions", cell: controls },
  ]);
}

/** @param {Rule} rule */
function state({ state, since, count: amount, subjects }) {
  if (state === "ok") return badge("ok", "good");
  return html`${badge(state, "bad")}<small title=${subjects.join("\n")}>count ${count(amount)}</small><small>began ${ago(since)}</small>`;
}

/** @param {Rule["job"]} job */
function destination(job) {
  const channel = channelOf(job);
  if (channel === "mail") return `Mail to ${[job.args?.to].flat().join(", ")}`;
  if (channel === "slack") return job.args?.webhook ? `Slack webhook ${job.args.webhook}` : "Slack";
  return `${job.task ? `Task ${job.task}` : "A runner"} in queue ${job.queue}`;
}

/** @param {Rule} rule */
function lastNotification({ last_notification: last }) {
  if (!last) return html`<span class="muted">Nothing sent yet</span>`;
  /** @type {Record<string, string>} */
  const outcomes = {
    succeeded: "delivered",
    dead: "failed",
    cancelled: "cancelled",
    skipped: "skipped",
  };
  const text = `${last.test ? "Test" : "Message"} ${outcomes[last.state] ?? "not delivered yet"}`;
  return html`${link("executions", last.execution_id, text)} <span class="muted">${ago(last.created_at)}</span>
    ${last.problem && html`<small class="problem bad">${last.problem}</small>`}`;
}

/** @param {Rule} rule */
function controls(rule) {
  if (!can("admin", rule.job.queue)) return null;
  const { name } = rule;
  const subject = `rule ${name}`;
  async function test() {
    await send("POST", `${RULES}/${path`${name}`}/test`);
    return `Submitted a test of rule ${name}. A worker delivers it.`;
  }
  return [
    actionButton("Test", subject, test),
    dialogButton("Edit", subject, () => ruleDialog(name)),
    dialogButton("Delete", subject, () => deleteDialog(rule)),
  ];
}

/**
 * @param {Rule} rule
 * @returns {import("../../lib/html.js").View}
 */
function deleteDialog(rule) {
  const { name, owner, version } = rule;
  async function submit() {
    await send("DELETE", `${RULES}/${path`${name}`}`, {}, ifMatch(version));
    return `Deleted rule ${name}.`;
  }
  const seen = seenRule(rule, deleteDialog);
  return formDialog(
    { title: `Delete rule ${name}?`, confirm: "Delete", danger: true, submit, seen },
    html`<p>It sends nothing more, and its undelivered notifications are cancelled.
      ${owner && ` ${owner} manages it, and may create it again.`}</p>`,
  );
}

/**
 * The environment variable that a shipped task needs.
 * @param {Rule["job"]} job
 */
function setting(job) {
  if (channelOf(job) === "mail") return "TIMEBALL_SMTP_URL=smtp://HOST:587";
  // The user pastes this into a shell, so the rule's text must not add to the command.
  const name = String(job.args?.webhook ?? "")
    .replaceAll(/\W/g, "_")
    .toUpperCase();
  return `TIMEBALL_SLACK_URL${name && `_${name}`}=https://...`;
}

/** @param {Rule[]} rules */
function workerCard(rules) {
  const shipped = rules.map((rule) => rule.job).filter((job) => channelOf(job) !== "task");
  const own = rules.map((rule) => rule.job).filter((job) => channelOf(job) === "task");
  const examples = [MAIL_TASK, SLACK_TASK].map((task) => ({ task, queue: DEFAULT_QUEUE }));
  const jobs = rules.length ? shipped : examples;
  const queues = [...new Set(jobs.map((job) => job.queue))];
  const options = queues.join() === DEFAULT_QUEUE ? [] : queues.map((one) => ` --queue ${one}`);
  const commands = new Set([
    ...connectionCommands(),
    ...jobs.map((job) => `export ${setting(job)}`),
    ...(jobs.length ? [`timeball notify worker${options.join("")}`] : []),
    ...own.map(
      (job) => `timeball worker ${job.task ? "MODULE" : "--exec COMMAND"} --queue ${job.queue}`,
    ),
  ]);
  return html`<${Card} title="Start a worker that delivers them">
    <div class="body">
      <p class="muted">A notification is a job. The nodes send nothing themselves, so it waits until a worker runs it.</p>
      ${codeBlock("Commands", [...commands].join("\n"))}
    </div>
  <//>`;
}
