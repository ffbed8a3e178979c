/** The workers that the leader has heard from, what each is running, and their instructions. */

import { actionButton, dialogButton, formDialog } from "../components/actions.js";
import { Card, empty, loaded, PageHeader } from "../components/layout.js";
import { reportedProgress } from "../components/progress.js";
import { pager, table } from "../components/table.js";
import { ago, badge, tags, taskName } from "../components/values.js";
import { get, path, send } from "../lib/api.js";
import { count, duration } from "../lib/format.js";
import { html } from "../lib/html.js";
import { usePoll } from "../lib/polling.js";
import { href } from "../lib/router.js";
import { canOnCluster } from "../lib/session.js";
import { DAY, dateTime, now, toMs } from "../lib/time.js";
import { Versions } from "./versions.js";

const SHOWN_EXECUTIONS = 4;

/** @param {import("../lib/router.js").Route} route */
export function WorkersPage({ query: { cursor } }) {
  /** @type {import("../lib/polling.js").Polled<Api.WorkerList>} */
  const polled = usePoll(() => get("v1/workers", { limit: 100, cursor }), [cursor]);
  return html`
    <${PageHeader} title="Workers" />
    <${Versions} />
    <div class="card">${loaded(polled, (list) => [workerTable(list.workers), pager(list.cursor)])}</div>
    ${canOnCluster("read") && html`<${BlockedNames} />`}`;
}

/** The names that have an instruction but no worker. A worker that exits at its start is only here. */
function BlockedNames() {
  /** @type {import("../lib/polling.js").Polled<Api.BlockedWorkerList>} */
  const { data } = usePoll(() => get("v1/blocked-workers", { limit: 100 }), []);
  if (!data?.workers.length) return null;
  return html`<${Card} title="Blocked names">
    ${table("Blocked names", data.workers, (worker) => worker.name, [
      { title: "Name", cell: (worker) => worker.name },
      {
        title: "A worker that starts with it",
        kind: "fill below",
        cell: ({ instruction }) => (instruction === "terminate" ? "Exits at once" : "Gets no jobs"),
      },
      {
        title: "Until",
        kind: "optional",
        cell: ({ instructed_at: at }) => at && dateTime(toMs(at) + DAY),
      },
      canOnCluster("admin") && { title: "Actions", kind: "actions", cell: unblockButton },
    ])}
    ${data.cursor && html`<p class="body muted">There are more: run <code>timeball workers blocked</code>.</p>`}
  <//>`;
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
      cell: ({ instruction, stopping, stuck }) =>
        html`${badge(stopping || instruction === "terminate" ? "terminating" : (instruction ?? "active"))}${stuck ? badge(`${stuck} stuck`, "bad") : ""}`,
    },
    {
      title: "Queues",
      kind: "optional",
      cell: (worker) => html`<span title=${worker.tasks.join("\n")}>${tags(worker.queues)}</span>`,
    },
    {
      title: "Running",
      kind: "number roomy",
      cell: ({ running, concurrency }) =>
        html`${count(running)}${concurrency && html`<span class="muted"> of ${count(concurrency)}</span>`}`,
    },
    { title: "Executions", kind: "fill below", cell: runningNow },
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

/**
 * @param {string} name
 * @param {"quiet" | "terminate" | "resume"} verb
 * @param {string} report
 */
function instruct(name, verb, report) {
  return async () => {
    await send("POST", path`v1/workers/${name}/${verb}`);
    return report;
  };
}

/** @param {{name: string}} worker */
function unblockButton({ name }) {
  const report = `A worker named ${name} may start again.`;
  return actionButton("Unblock", `worker ${name}`, instruct(name, "resume", report));
}

/** @param {Api.WorkerView} worker */
function controls({ name, instruction, stopping }) {
  // Nothing keeps a worker that has begun to exit.
  if (stopping || instruction === "terminate") return instruction && unblockButton({ name });
  const subject = `worker ${name}`;
  const terminateDialog = () =>
    formDialog(
      {
        title: `Terminate worker ${name}?`,
        confirm: "Terminate",
        danger: true,
        submit: instruct(name, "terminate", `Told worker ${name} to exit.`),
      },
      html`<p>It exits as on SIGTERM. <strong>Jobs that outlast its grace period are cut off,</strong> and another worker gets them. To let them finish, quiet it first.</p>
        <p>For a day, any worker that starts with this name exits too, unless you unblock it on this page.</p>`,
    );
  return [
    instruction
      ? actionButton("Resume", subject, instruct(name, "resume", `Worker ${name} may claim again.`))
      : actionButton(
          "Quiet",
          subject,
          instruct(name, "quiet", `Worker ${name} gets no more executions.`),
        ),
    dialogButton("Terminate", subject, terminateDialog),
  ];
}
