/** The workers that the leader has heard from, what each is running, and their instructions. */

import { actionButton, dialogButton, formDialog } from "../components/actions.js";
import { empty, loaded, PageHeader } from "../components/layout.js";
import { reportedProgress } from "../components/progress.js";
import { pager, table } from "../components/table.js";
import { ago, badge, tags, taskName } from "../components/values.js";
import { get, path, send } from "../lib/api.js";
import { count, duration } from "../lib/format.js";
import { html } from "../lib/html.js";
import { usePoll } from "../lib/polling.js";
import { href } from "../lib/router.js";
import { canOnCluster } from "../lib/session.js";
import { now, toMs } from "../lib/time.js";
import { Versions } from "./versions.js";

const SHOWN_EXECUTIONS = 4;

/** @param {import("../lib/router.js").Route} route */
export function WorkersPage({ query: { cursor } }) {
  /** @type {import("../lib/polling.js").Polled<Api.WorkerList>} */
  const polled = usePoll(() => get("v1/workers", { limit: 100, cursor }), [cursor]);
  return html`
    <${PageHeader} title="Workers" />
    <${Versions} />
    <div class="card">${loaded(polled, (list) => [workerTable(list.workers), pager(list.cursor)])}</div>`;
}

/** @param {Api.WorkerView[]} workers */
function workerTable(workers) {
  if (!workers.length) {
    return empty(
      "No workers",
      html`Start one with <code>timeball worker MODULE</code>. After a leader change, workers reappear within seconds.`,
    );
  }
  return table("Workers", workers, (worker) => worker.name, [
    {
      title: "Worker",
      cell: ({ name, host, version, app_versions = [] }) =>
        html`<a href=${href("executions", "", { worker: name })}>${name}</a><small>${[...app_versions, host, version].filter(Boolean).join(" · ")}</small>`,
    },
    {
      title: "State",
      cell: ({ instruction, stuck }) =>
        html`${badge(instruction === "terminate" ? "terminating" : (instruction ?? "active"))}${stuck ? badge(`${stuck} stuck`, "bad") : ""}`,
    },
    {
      title: "Queues",
      kind: "optional",
      cell: (worker) => html`<span title=${worker.tasks.join("\n")}>${tags(worker.queues)}</span>`,
    },
    {
      title: "Held",
      kind: "number roomy",
      cell: ({ running, concurrency }) =>
        html`${count(running)}${concurrency && html`<span class="muted"> of ${count(concurrency)}</span>`}`,
    },
    { title: "Running now", kind: "fill below", cell: runningNow },
    { title: "Last seen", kind: "number roomy", cell: (worker) => ago(worker.last_seen_at) },
    canOnCluster("admin") && { title: "Actions", kind: "actions", cell: controls },
  ]);
}

/** @param {Api.WorkerView} worker */
function runningNow({ name, executions, running }) {
  if (!running) return html`<span class="muted">Idle</span>`;
  const shown = executions.slice(0, SHOWN_EXECUTIONS);
  const all = href("executions", "", { worker: name, state: "unfinished" });
  return [
    shown.map(({ execution_id: id, task, summary, started_at, claimed_at, progress }) => {
      const elapsed = duration(Math.max(now() - toMs(started_at ?? claimed_at), 0));
      return html`<div class="held">
        <div class="running">
          <a href=${href("executions", id)}>${taskName(task || id)}</a>
          <span class="muted">${elapsed}</span>${reportedProgress(progress)}
        </div>
        ${summary && html`<code class="arguments">${summary}</code>`}${task && html`<small>${id}</small>`}
      </div>`;
    }),
    running > shown.length && html`<a href=${all}>and ${count(running - shown.length)} more</a>`,
  ];
}

/** @param {Api.WorkerView} worker */
function controls({ name, instruction }) {
  const subject = `worker ${name}`;
  const instruct = (/** @type {string} */ verb, /** @type {string} */ outcome) => async () => {
    await send("POST", path`v1/workers/${name}/${verb}`);
    return `Worker ${name} ${outcome}.`;
  };
  const terminateDialog = () =>
    formDialog(
      {
        title: `Terminate worker ${name}?`,
        confirm: "Terminate",
        danger: true,
        submit: instruct("terminate", "will exit"),
      },
      html`<p>It finishes what it is running, and exits. So does any worker with this name for a day, unless you resume it.</p>`,
    );
  return [
    instruction
      ? actionButton("Resume", subject, instruct("resume", "may claim again"))
      : actionButton("Quiet", subject, instruct("quiet", "gets no more executions")),
    instruction !== "terminate" && dialogButton("Terminate", subject, terminateDialog),
  ];
}
