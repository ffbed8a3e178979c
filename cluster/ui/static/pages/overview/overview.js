/** The first page: what needs attention, the charts, and the busiest queues and tasks. */

import { Attention } from "../../components/attention.js";
import { Card, empty, loaded, PageHeader } from "../../components/layout.js";
import { SearchForm } from "../../components/search-box.js";
import {
  chosenRange,
  rangePicker,
  StatisticsCharts,
  useStatistics,
} from "../../components/statistics.js";
import { table } from "../../components/table.js";
import { codeBlock, tally, taskName } from "../../components/values.js";
import { count, duration } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePoll } from "../../lib/polling.js";
import { href } from "../../lib/router.js";
import { connectionCommands, session } from "../../lib/session.js";
import { RunningActions } from "../bulk/actions.js";
import { queueTable } from "../queues/queues.js";
import { getQueues } from "../queues/waiting.js";

const SHOWN_ROWS = 8;
const LOADED_QUEUES = 1_000;

export function OverviewPage() {
  const queues = usePoll(() => getQueues({ limit: LOADED_QUEUES }), []);
  return html`
    <${PageHeader} title="Overview">${rangePicker()}<//>
    <${SearchForm} large />
    <${Attention} />
    <${RunningActions} />
    ${queues.data?.queues.length === 0 && firstJob()}
    <${StatisticsCharts} />
    <div class="columns">
      <${Card} title="Queues" aside=${html`<a href=${href("queues")}>All queues</a>`}>
        ${loaded(queues, busiestQueues)}
      <//>
      <${Tasks} />
    </div>`;
}

function firstJob() {
  const queue = session.value.identity?.queues[0]?.replace("*", "") ?? "default";
  const commands = [
    ...connectionCommands(),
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
function busiestQueues({ queues, cursor }) {
  const depth = (/** @type {Api.QueueDetails} */ queue) =>
    queue.scheduled - (queue.suspended ?? 0) + queue.leased;
  const deepest = new Set(queues.toSorted((a, b) => depth(b) - depth(a)).slice(0, SHOWN_ROWS));
  // They stay in the order of their names, so that rows do not jump around.
  const shown = queues.filter((queue) => deepest.has(queue));
  const partial = html`<p class="body muted">These are the busiest of the first ${count(queues.length)} queues.</p>`;
  return [queueTable(shown, false), cursor && partial];
}

function Tasks() {
  const polled = useStatistics({ group_by: "task", limit: SHOWN_ROWS }, 3);
  return html`<${Card} title="Busiest tasks" aside=${html`<span class="muted">Last ${chosenRange().text}</span>`}>
    ${loaded(polled, ({ series, history }) => {
      if (history.state === "off") return empty("Statistics need the archive");
      if (!series.length) return empty("Nothing has finished in this time");
      const search = (/** @type {Api.StatisticsSeries} */ { name }) =>
        href("executions", "", { task: name, state: "finished" });
      return table("Tasks", series, (row) => row.name ?? "", [
        {
          title: "Task",
          kind: "fill",
          cell: (row) => html`<a href=${search(row)}>${taskName(row.name || "No task")}</a>`,
        },
        { title: "Succeeded", kind: "number", cell: (row) => tally(row.total.succeeded ?? 0) },
        {
          title: "Failed attempts",
          kind: "number optional",
          cell: (row) => tally(row.total.failed_attempts ?? 0),
        },
        // No list has these: some may have been retried or purged since.
        { title: "Died", kind: "number", cell: (row) => tally(row.total.dead ?? 0) },
        {
          title: "p99 time",
          kind: "number",
          cell: (row) => duration(row.total.duration_ms?.p99),
        },
      ]);
    })}
  <//>`;
}
