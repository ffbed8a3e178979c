/** Decides which queues, schedules and dead letters need attention. */

import { count, duration, plural } from "../../lib/format.js";
import { href } from "../../lib/router.js";
import { relative } from "../../lib/time.js";
import { whyWaiting } from "../queues/waiting.js";

/** @typedef {{tone: "bad" | "warning" | "info", title: string, detail?: string, target?: string}} Finding */

const SEVERITY = ["bad", "warning", "info"];
/** A shorter wait is ordinary queueing. */
const LONG_WAIT_MS = 30_000;

/**
 * @param {Finding} a
 * @param {Finding} b
 */
export function bySeverity(a, b) {
  return SEVERITY.indexOf(a.tone) - SEVERITY.indexOf(b.tone);
}

/**
 * @param {import("../queues/waiting.js").QueuePage} list
 * @returns {Finding[]}
 */
export function queueFindings({ queues, cursor }) {
  /** @type {Finding[]} */
  const findings = [];
  for (const queue of queues) {
    const target = href("queues", queue.name);
    const waited = queue.waitedMs ?? 0;
    const backlog = `${count(queue.ready)} due${waited ? `, the oldest for ${duration(waited)}` : ""}.`;
    const reason = whyWaiting(queue);
    if (queue.state === "paused") {
      findings.push({
        tone: "warning",
        title: `Queue ${queue.name} is paused`,
        detail: queue.ready ? backlog : "Nothing is due yet.",
        target,
      });
    } else if (reason && waited >= LONG_WAIT_MS) {
      const title = `Queue ${queue.name} is ${reason.stuck ? "stuck" : "behind"}`;
      const detail = `${reason.text}. ${backlog}`;
      findings.push({ tone: reason.stuck ? "bad" : "warning", title, detail, target });
    }
  }
  if (cursor) findings.push(partly(plural(queues.length, "queue"), "queues"));
  return findings;
}

/**
 * @param {Api.ScheduleList} list
 * @returns {Finding[]}
 */
export function scheduleFindings({ schedules, cursor }) {
  /** @type {Finding[]} */
  const findings = [];
  for (const { job_id, name, job, recent } of schedules) {
    /** @type {(tone: Finding["tone"], what: string, detail: string) => void} */
    const add = (tone, what, detail) => {
      findings.push({
        tone,
        title: `Schedule ${name ?? job_id} ${what}`,
        detail,
        target: href("schedules", job_id),
      });
    };
    const { parked, paused } = job.timetable ?? {};
    const last = recent.find(({ state }) => !/scheduled|retry|leased|running/.test(state ?? ""));
    const due = last ? `It was due ${relative(last.last_at)}.` : "";
    if (parked) add("bad", "has stopped", parked);
    else if (paused?.reason === "failure")
      add("bad", "was paused by a failure", `Paused ${relative(paused.since_at)}.`);
    else if (paused) continue;
    else if (last?.state === "dead") add("bad", "failed in its last run", due);
    else if (last?.fate === "missed") add("warning", "missed its last run", due);
  }
  if (cursor) findings.push(partly(plural(schedules.length, "schedule"), "schedules"));
  return findings;
}

/**
 * @param {Api.DeadGroups} recent The dead letters of the last hour.
 * @returns {Finding[]}
 */
export function deadLetterFindings({ groups, total }) {
  if (!total) return [];
  const causes = groups.map(
    (group) =>
      `${group.task || group.queue}: ${group.error_type || "no error type"} (${count(group.count)})`,
  );
  const title = `${plural(total, "dead letter")} in the last hour`;
  return [{ tone: "warning", title, detail: causes.join(", "), target: href("dead") }];
}

/**
 * @param {string} checked
 * @param {string} section
 * @returns {Finding}
 */
function partly(checked, section) {
  return { tone: "info", title: `Only the first ${checked} were checked`, target: href(section) };
}
