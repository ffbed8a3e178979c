/** The page of one workflow: its graph, its steps, and the details of the chosen step. */

import { caveat, dialogButton, formDialog } from "../../components/actions.js";
import { checkbox } from "../../components/forms.js";
import { Card, empty, facts, loaded, notice, PageHeader } from "../../components/layout.js";
import { badge, jsonBlock, link, tags, timestamp } from "../../components/values.js";
import { reasonNotice, withWaitReasons } from "../../components/wait-reasons.js";
import { get, path, send } from "../../lib/api.js";
import { html } from "../../lib/html.js";
import { usePoll } from "../../lib/polling.js";
import { hrefWith } from "../../lib/router.js";
import { canSteer } from "../../lib/session.js";
import { Graph, STEP_STATES, stateOfStep, withWaitStates } from "./graph.js";
import { elapsed, progress, stateBadges } from "./list.js";
import { retryDialog, stepList } from "./retry.js";
import { Steps } from "./steps.js";

const SHOWN_PARENTS = 10;

/**
 * Loads the states of all steps, and the shape of those that `known` lacks.
 * @param {string} id
 * @param {Api.WorkflowGraph} [known]
 * @returns {Promise<Api.WorkflowGraph>}
 */
async function loadGraph(id, known) {
  /** @type {Api.WorkflowGraph} */
  let graph = await get(path`v1/workflows/${id}/graph`, { start: known?.names.length ?? 0 });
  if (known && known.layout !== graph.layout) return loadGraph(id);
  if (known) {
    /** @type {<T>(old: T[], added: T[]) => T[]} */
    const join = (old, added) => (added.length ? old.concat(added) : old);
    graph = {
      ...graph,
      names: join(known.names, graph.names),
      after: join(known.after, graph.after),
      added_by: join(known.added_by, graph.added_by),
    };
  }
  const grew = graph.names.length > (known?.names.length ?? 0);
  return grew && graph.names.length < graph.states.length ? loadGraph(id, graph) : graph;
}

/** @param {import("../../lib/router.js").Route} route */
export function WorkflowPage({ id, query: { step, state } }) {
  /** @type {import("../../lib/polling.js").Polled<Api.WorkflowGraph>} */
  const polled = usePoll((known) => loadGraph(id, known).then(withWaitStates), [id], 2_000);
  const { data } = polled;
  return html`
    <${PageHeader} title=${data?.name || id} parent=${["workflows", "Workflows"]} status=${data && stateBadges(data)}
      subtitle=${data?.name && id}>
      ${data?.queues.every(canSteer) && controls(data)}
    <//>
    ${loaded(
      polled,
      (graph) => html`
        ${graph.cancel_requested && !graph.finished_at && notice("warning", "It was cancelled. Running steps and clean-up have yet to end.")}
        <div class="card body">
          ${facts([
            ["Steps ended", progress(graph)],
            ["Started", timestamp(graph.created_at)],
            ["Duration", elapsed(graph)],
            ["Queues", tags(graph.queues)],
            ["Retries", graph.retries || null],
            ["Started by", graph.started_by && link("executions", graph.started_by)],
          ])}
        </div>
        <div class="card"><${Graph} graph=${graph} selected=${step} /></div>
        <div class="columns">
          <${Steps} graph=${graph} state=${state} />
          ${step && html`<${Step} id=${id} name=${step} />`}
        </div>`,
    )}`;
}

/** @param {Api.WorkflowGraph} workflow */
function controls(workflow) {
  const { workflow_id: id, state } = workflow;
  if (state === "succeeded") return null;
  if (state !== "running") return dialogButton("Retry", "workflow", () => retryDialog(id));
  return dialogButton("Cancel", "workflow", () => cancelDialog(workflow));
}

/** @param {Api.WorkflowGraph} workflow */
function cancelDialog({ workflow_id: id, names, states, suspended }) {
  /** @param {Record<string, string>} values */
  async function submit(values) {
    const body = { force: "force" in values };
    /** @type {Api.WorkflowChanged} */
    const { status } = await send("POST", path`v1/workflows/${id}/cancel`, body);
    return status === "changed"
      ? "Cancelled the workflow."
      : caveat("It had already ended, or been cancelled.");
  }
  // Unlike `states`, this also has the suspended steps that are paused.
  const stopped = new Set(suspended);
  const begun = names.filter(
    (_, step) =>
      stopped.has(step) || ["running", "parked"].includes(STEP_STATES[Number(states[step])]),
  );
  // Whether a clean-up stores a step is only known afterwards, in the preview of the retry.
  const cutOff = html`<strong>These steps have begun:</strong> ${stepList(begun)}. They keep their
    ${" "}checkpoints: a retry resumes them, unless they undo their work in a clean-up.`;
  return formDialog(
    { title: `Cancel workflow ${id}?`, confirm: "Cancel workflow", danger: true, submit },
    html`<p>Running steps are asked to stop, and waiting ones do not start. You can retry it later.</p>
      ${begun.length > 0 && notice("warning", cutOff)}
      ${checkbox("Also cancel its clean-up and failure steps", "force")}`,
  );
}

/** @param {readonly string[] | undefined} names */
function stepLinks(names = []) {
  const links = names
    .slice(0, SHOWN_PARENTS)
    .map((name) => html`<a class="tag" href=${hrefWith({ step: name })}>${name}</a>`);
  return links.length ? [links, names.length > SHOWN_PARENTS && "and more"] : null;
}

/** @param {Api.StepView} step */
function whyItWaits(step) {
  const { execution_id: execution, queue } = step;
  return withWaitReasons([{ execution_id: execution, state: stateOfStep(step) }], (reasons) => {
    const reason = reasons[execution ?? ""];
    return reason && reasonNotice(reason, { queue, execution });
  });
}

/** @param {{id: string, name: string}} props */
function Step({ id, name }) {
  /** @type {import("../../lib/polling.js").Polled<Api.WorkflowView>} */
  const polled = usePoll(() => get(path`v1/workflows/${id}`, { step: name }), [id, name]);
  return html`<div class="chosen-step"><${Card} title="Step ${name}">
    ${loaded(polled, ({ steps }) => {
      const [step] = Object.values(steps);
      if (!step) return empty("The workflow has no such step");
      const conditions = {
        success: null,
        failure: "If a parent failed",
        always: "Whatever happened",
      };
      return html`<div class="body">
        ${!step.finished_at && whyItWaits(step)}
        ${step.error && html`<p class="error-message bad mono">${step.error}</p>`}
        ${facts([
          ["State", badge(stateOfStep(step))],
          [
            "Reason",
            step.finished_at &&
              step.reason?.replace(/^\w+:?/, (kind) =>
                kind.replaceAll("_", " ").replace(":", ": "),
              ),
          ],
          ["Task", step.task],
          ["Queue", link("queues", step.queue)],
          ["Execution", step.execution_id && link("executions", step.execution_id)],
          ["Runs", conditions[step.when ?? "success"]],
          ["Started", timestamp(step.started_at)],
          ["Finished", timestamp(step.finished_at)],
          ["Waiting for", stepLinks(step.waiting_for)],
          ["After", stepLinks(step.after)],
        ])}
        ${step.result != null && jsonBlock("Result", step.result)}
      </div>`;
    })}
  <//></div>`;
}
