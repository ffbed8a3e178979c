/** The audit log: its page, and the entries of one job. */

import { actionButton } from "../components/actions.js";
import { field, filterForm } from "../components/forms.js";
import { Card, empty, loaded, notice, PageHeader } from "../components/layout.js";
import { pager, table } from "../components/table.js";
import { link, tags, timestamp } from "../components/values.js";
import { get } from "../lib/api.js";
import { actionInWords, detailInWords } from "../lib/audit-text.js";
import { downloadCsv, downloadLines } from "../lib/downloads.js";
import { plural } from "../lib/format.js";
import { html } from "../lib/html.js";
import { usePoll } from "../lib/polling.js";
import { href } from "../lib/router.js";
import { DAY, dateTime, fromInput, now, zoneName } from "../lib/time.js";

/** @typedef {Record<string, string | undefined>} Filter */

const ANONYMOUS = "Anonymous";

/**
 * Reads on until it has `wanted` entries, because a page of the API may be empty.
 * @param {Filter} filter
 * @param {number} wanted
 */
async function search(filter, wanted) {
  /** @type {Api.AuditEntry[]} */
  const entries = [];
  /** @type {string | null | undefined} */
  let cursor = filter.cursor;
  /** @type {Api.DroppedAuditEntries[]} */
  let dropped;
  do {
    const limit = Math.min(wanted - entries.length, 1000);
    /** @type {Api.AuditPage} */
    const page = await get("v1/audit", { ...filter, cursor, limit });
    entries.push(...page.entries);
    cursor = page.cursor;
    dropped = page.dropped ?? [];
  } while (cursor && entries.length < wanted);
  return { entries, cursor, dropped };
}

/**
 * Reads a time as the table shows it, in the chosen zone, or only its day. The node judges any other.
 * @param {string | undefined} text
 */
function instantOf(text) {
  const [, day, time = "00:00"] = /^(\d{4}-\d\d-\d\d)(?:[ T]([\d:.]+))?$/.exec(text ?? "") ?? [];
  return day && Date.parse(`${day}T${time}`) ? fromInput(`${day}T${time}`) : text;
}

/** @param {Api.AuditEntry} entry */
function rowOf({ at, actor, action, target, queues, job_ids, detail }) {
  const lists = { queues: queues.join(" "), job_ids: job_ids.join(" ") };
  return { time_utc: new Date(at), actor, action, target, ...lists, detail };
}

/** @param {import("../lib/router.js").Route} route */
export function AuditPage({ query }) {
  const { actor, action, target, queue, job, at_after, at_before, cursor } = query;
  // Each filter takes what the table shows.
  const filter = {
    actor: actor === ANONYMOUS ? "" : actor,
    action: action?.replaceAll(" ", ""),
    target,
    queue,
    job,
    at_after: instantOf(at_after),
    at_before: instantOf(at_before),
  };
  const polled = usePoll(() => search({ ...filter, cursor }, 100), [href("", "", query)], 10_000);
  /** @type {(text: string, save: (entries: Api.AuditEntry[]) => void) => unknown} */
  const exportButton = (text, save) =>
    actionButton(text, "of the matching entries", async () => {
      const { entries } = await search(filter, Number.POSITIVE_INFINITY);
      save(entries);
      return "Exported the matching entries.";
    });
  const exports = [
    exportButton("Export CSV", (entries) => downloadCsv(entries.map(rowOf), "audit")),
    exportButton("Export JSON", (entries) => downloadLines(entries, "audit")),
  ];
  const time = { placeholder: dateTime(now() - DAY).slice(0, -3) };
  return html`
    <${PageHeader} title="Audit log" />
    ${filterForm([
      field("Actor", "actor", actor),
      field("Action", "action", action, { placeholder: "cancel" }),
      field("Target", "target", target, { placeholder: "id, name or key" }),
      field("Queue", "queue", queue),
      field("Job", "job", job),
      field(`From (${zoneName()})`, "at_after", at_after, time),
      field("Before", "at_before", at_before, time),
    ])}
    ${droppedNotice(polled.data?.dropped)}
    <${Card} title="Entries" aside=${exports}>
      ${loaded(polled, (page) => [entryTable(page.entries), pager(page.cursor)])}
    <//>`;
}

/** Shows nothing if the job has never had an entry. @param {{job: string}} props */
export function JobAudit({ job }) {
  const { data } = usePoll(() => search({ job }, 10), [job], 10_000);
  if (!data || !(data.entries.length || data.dropped.length)) return null;
  const all = html`<a href=${href("audit", "", { job })}>All entries</a>`;
  return html`<${Card} title="Audit log" aside=${all}>
    ${droppedNotice(data.dropped)}${entryTable(data.entries)}<//>`;
}

/** @param {Api.DroppedAuditEntries[] | undefined} dropped */
function droppedNotice(dropped) {
  if (!dropped?.length) return null;
  const items = dropped.map(({ action, count, actors, first_at, last_at }) => {
    const names = actors.map((actor) => actor || ANONYMOUS).join(", ");
    const what = html`${count ?? "Some"} of <code>${action}</code>${names && ` by ${names}`}`;
    return html`<li>${what}, from ${timestamp(first_at)} to ${timestamp(last_at)}</li>`;
  });
  const text = "The log was full, and dropped entries that may belong here:";
  return notice("warning", html`${text}<ul>${items}</ul>`);
}

/** @param {Api.AuditEntry[]} entries */
function entryTable(entries) {
  if (!entries.length) return empty("No entries");
  return table("Audit log", entries, (entry) => entry.entry_id, [
    { title: "Time", cell: (entry) => timestamp(entry.at) },
    { title: "Actor", cell: (entry) => entry.actor || ANONYMOUS },
    {
      title: "Action",
      cell: (entry) => html`<span title=${entry.action}>${actionInWords(entry.action)}</span>`,
    },
    { title: "Target", cell: targetOf },
    { title: "Queues", kind: "optional", cell: (entry) => tags(entry.queues) },
    {
      title: "Detail",
      kind: "fill wrap muted below",
      cell: (entry) => html`<span title=${entry.detail}>${detailInWords(entry)}</span>`,
    },
  ]);
}

/** @param {Api.AuditEntry} entry */
function targetOf({ target, job_ids: jobs }) {
  if (jobs.length === 1) return link("jobs", jobs[0], target || jobs[0]);
  return target || (jobs.length ? plural(jobs.length, "job") : null);
}
