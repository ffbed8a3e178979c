/** The first page: what needs attention, the charts, and the busiest queues and tasks. */

import { icon } from "../../components/icons.js";
import { Card, empty, loaded, notice, PageHeader } from "../../components/layout.js";
import {
  chosenRange,
  rangePicker,
  StatisticsCharts,
  useStatistics,
} from "../../components/statistics.js";
import { table } from "../../components/table.js";
import { codeBlock, tally } from "../../components/values.js";
import { BASE_URL, get, messageOf } from "../../lib/api.js";
import { duration } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePoll } from "../../lib/polling.js";
import { href } from "../../lib/router.js";
import { canOnCluster, session } from "../../lib/session.js";
import { HOUR, now } from "../../lib/time.js";
import { useState } from "../../vendor/preact-hooks.js";
import { nodeFindings } from "../cluster/findings.js";
import { queueTable } from "../queues/queues.js";
import { getQueues } from "../queues/waiting.js";
import { bySeverity, deadLetterFindings, queueFindings, scheduleFindings } from "./findings.js";

/** @import {Finding} from "./findings.js" */

const SHOWN_FINDINGS = 5;
const SHOWN_ROWS = 8;
const CHECKED_QUEUES = 1_000;
const CHECKED_SCHEDULES = 200;

async function checkNodes() {
  return canOnCluster("read") ? nodeFindings(await get("v1/cluster/nodes")) : [];
}

async function checkDeadLetters() {
  const query = { died_after: Math.round(now() - HOUR), limit: 2 };
  return deadLetterFindings(await get("v1/dead/groups", query));
}

async function checkSchedules() {
  const query = { fires: 0, outcomes: 3, limit: CHECKED_SCHEDULES };
  return scheduleFindings(await get("v1/schedules", query));
}

export function OverviewPage() {
  const queues = usePoll(() => getQueues({ limit: CHECKED_QUEUES }), []);
  const checks = {
    nodes: usePoll(checkNodes, [], 5_000),
    queues: { ...queues, data: queues.data && queueFindings(queues.data) },
    schedules: usePoll(checkSchedules, [], 15_000),
    "dead letters": usePoll(checkDeadLetters, [], 5_000),
  };
  return html`
    <${PageHeader} title="Overview">${rangePicker()}<//>
    <${Attention} checks=${checks} />
    ${queues.data?.queues.length === 0 && firstJob()}
    <${StatisticsCharts} />
    <div class="columns">
      <${Card} title="Queues" aside=${html`<a href=${href("queues")}>All queues</a>`}>
        ${loaded(queues, busiestQueues)}
      <//>
      <${Tasks} />
    </div>`;
}

/** @param {{checks: Record<string, import("../../lib/polling.js").Polled<Finding[]>>}} props */
function Attention({ checks }) {
  const [all, setAll] = useState(false);
  const results = Object.entries(checks);
  const findings = results.flatMap(([, { data }]) => data ?? []);
  // A check that failed must not pass for one that found nothing.
  const failed = results.filter(([, { error }]) => error);
  if (failed.length) {
    const title = `Cannot check the ${failed.map(([name]) => name).join(", ")}`;
    findings.push({ tone: "bad", title, detail: messageOf(failed[0][1].error) });
  }
  findings.sort(bySeverity);
  const waiting = results.some(([, { data, error }]) => !data && !error);
  if (!findings.length) {
    return html`<div aria-busy=${waiting}>
      ${waiting ? notice("info", "Checking…") : notice("good", html`<strong>Nothing needs attention.</strong>`)}
    </div>`;
  }
  const hidden = all ? 0 : findings.length - SHOWN_FINDINGS;
  return html`<${Card} title="Needs attention">
    <ul class="findings" aria-busy=${waiting}>
      ${findings.slice(0, hidden > 0 ? SHOWN_FINDINGS : undefined).map(
        ({ tone, title, detail, target }) => html`<li class=${tone}>
          ${icon(tone)}
          <div>
            ${target ? html`<a href=${target}>${title}</a>` : html`<strong>${title}</strong>`}
            <span class="muted">${detail}</span>
          </div>
        </li>`,
      )}
    </ul>
    ${hidden > 0 && html`<button type="button" onClick=${() => setAll(true)}>Show ${hidden} more</button>`}
  <//>`;
}

function firstJob() {
  const identity = session.value.identity;
  const queue = identity?.queues[0]?.replace("*", "") ?? "default";
  const commands = [
    `export TIMEBALL_URLS=${BASE_URL.slice(0, -1)}`,
    ...(identity?.key_name ? ["export TIMEBALL_API_KEY=..."] : []),
    `timeball job create --queue ${queue} --payload '{"hello": "world"}'`,
    `timeball worker --queue ${queue} --exec cat`,
  ];
  return html`<${Card} title="Submit your first job">
    <div class="body">
      <p class="muted">No job is waiting or running. These commands submit one, and start a worker that runs it.</p>
      ${codeBlock("Commands", commands.join("\n"))}
    </div>
  <//>`;
}

/** @param {import("../queues/waiting.js").QueuePage} list */
function busiestQueues({ queues }) {
  const depth = (/** @type {Api.QueueDetails} */ queue) => queue.scheduled + queue.leased;
  const deepest = new Set(queues.toSorted((a, b) => depth(b) - depth(a)).slice(0, SHOWN_ROWS));
  // They stay in the order of their names, so that rows do not jump around.
  return queueTable(
    queues.filter((queue) => deepest.has(queue)),
    false,
  );
}

function Tasks() {
  const polled = useStatistics({ group_by: "task", limit: SHOWN_ROWS }, 3);
  return html`<${Card} title="Busiest tasks" aside=${html`<span class="muted">Last ${chosenRange().text}</span>`}>
    ${loaded(polled, ({ series, history }) => {
      if (history.state === "off") return empty("Statistics need the archive");
      if (!series.length) return empty("Nothing has finished in this time");
      const search = (/** @type {Api.StatisticsSeries} */ { name }, state = "") =>
        href("executions", "", { task: name, state: state || null });
      return table("Tasks", series, (row) => row.name ?? "", [
        {
          title: "Task",
          kind: "fill",
          cell: (row) => html`<a href=${search(row)}>${row.name || "No task"}</a>`,
        },
        { title: "Succeeded", kind: "number", cell: (row) => tally(row.total.succeeded ?? 0) },
        {
          title: "Failed",
          kind: "number optional",
          cell: (row) => tally(row.total.failed_attempts ?? 0),
        },
        {
          title: "Dead",
          kind: "number",
          cell: (row) => tally(row.total.dead ?? 0, search(row, "dead"), "bad"),
        },
        {
          title: "p99 time",
          kind: "number",
          cell: (row) => duration(row.total.duration_ms?.p99),
        },
      ]);
    })}
  <//>`;
}
