/** Draws a workflow. A block of many steps is one canvas. */

import { colour } from "../../components/chart.js";
import { taskName, toneOf } from "../../components/values.js";
import { plural } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { theme } from "../../lib/preferences.js";
import { hrefWith, navigate } from "../../lib/router.js";
import { useStore } from "../../lib/store.js";
import { useLayoutEffect, useMemo, useRef } from "../../vendor/preact-hooks.js";
import { BLOCK_INSET, layOut, pathOf } from "./layout.js";

/** @import {Box} from "./layout.js" */

export const WAIT_STATES = /** @type {const} */ (["suspended", "paused", "parked"]);

/**
 * The digits of a graph's `states` are positions in this list. The API uses the first seven.
 * @satisfies {[...Api.StepStateValues, ...typeof WAIT_STATES]}
 * @type {string[]}
 */
export const STEP_STATES = [
  "waiting",
  "scheduled",
  "running",
  "succeeded",
  "dead",
  "cancelled",
  "skipped",
  ...WAIT_STATES,
];

/**
 * Gives the steps with a wait state, which the API counts as scheduled, a state of their own.
 * @param {Api.WorkflowGraph} graph
 * @returns {Api.WorkflowGraph}
 */
export function withWaitStates(graph) {
  const states = [...graph.states];
  const step_counts = { ...graph.step_counts };
  // A paused or parked step may be suspended too, so those come last.
  for (const state of WAIT_STATES) {
    for (const step of graph[state] ?? []) {
      step_counts[STEP_STATES[Number(states[step])]] -= 1;
      step_counts[state] = (step_counts[state] ?? 0) + 1;
      states[step] = String(STEP_STATES.indexOf(state));
    }
  }
  return { ...graph, states: states.join(""), step_counts };
}

/**
 * The `reason` of a scheduled step is its wait state.
 * @param {Api.StepView} step
 */
export function stateOfStep({ state, reason }) {
  return (state === "scheduled" && reason) || state;
}

/** @param {{graph: Api.WorkflowGraph, selected?: string}} props */
export function Graph({ graph, selected }) {
  const { names, states } = graph;
  const layout = useMemo(() => layOut(graph), [names]);
  const viewport = useRef(/** @type {HTMLDivElement | null} */ (null));
  const chosen = names.indexOf(selected ?? "");

  // Bring the chosen step into view. At first, that is the one that failed or is in progress.
  useLayoutEffect(() => {
    const places = ["dead", "parked", "running", "scheduled", "suspended", "paused"].map((state) =>
      states.indexOf(String(STEP_STATES.indexOf(state))),
    );
    const box = layout.boxOf[[chosen, ...places].find((place) => place >= 0) ?? 0];
    const element = viewport.current;
    if (!box || !element) return;
    if (
      box.x < element.scrollLeft ||
      box.x + box.width > element.scrollLeft + element.clientWidth
    ) {
      element.scrollLeft = box.x - Math.max(element.clientWidth - box.width, 0) / 2;
    }
  }, [selected]);

  return html`<div class="graph" ref=${viewport} tabindex="0" role="group" aria-label="Graph of the steps">
    <div style=${{ width: `${layout.width}px`, height: `${layout.height}px` }}>
      <svg aria-hidden="true" width=${layout.width} height=${layout.height}>
        <path d=${layout.edges.map(pathOf).join("")} />
      </svg>
      ${layout.boxes.map((box) => {
        const [step] = box.steps;
        if (box.cell)
          return html`<${Block} key=${step} box=${box} graph=${graph} chosen=${chosen} />`;
        const state = STEP_STATES[Number(states[step])];
        return html`<a key=${step} class="step ${toneOf(state)} ${state}" style=${position(box)} href=${hrefWith({ step: names[step] })}
          aria-current=${step === chosen} aria-label="${names[step]}: ${state}" title="${names[step]}: ${state}">${taskName(names[step])}</a>`;
      })}
    </div>
  </div>`;
}

/** @param {Box} box */
function position({ x, y, width, height }) {
  return { left: `${x}px`, top: `${y}px`, width: `${width}px`, height: `${height}px` };
}

/** @param {{box: Box, graph: Api.WorkflowGraph, chosen: number}} props */
function Block({ box, graph: { names, states }, chosen }) {
  const { steps, cell, rows } = box;
  const across = Math.ceil(steps.length / rows);
  const canvas = useRef(/** @type {HTMLCanvasElement | null} */ (null));
  const scale = Math.ceil(devicePixelRatio);

  useLayoutEffect(() => {
    const element = /** @type {HTMLCanvasElement} */ (canvas.current);
    const context = /** @type {CanvasRenderingContext2D} */ (element.getContext("2d"));
    const colours = STEP_STATES.map((state) =>
      state === "suspended"
        ? colour(element, "busy-solid", 0.4)
        : colour(element, `${toneOf(state)}-solid`, state === "waiting" ? 0.3 : 1),
    );
    const size = cell - (cell > 8 ? 2 : 1);
    context.setTransform(scale, 0, 0, scale, 0, 0);
    context.clearRect(0, 0, across * cell, rows * cell);
    steps.forEach((step, place) => {
      context.fillStyle = step === chosen ? colour(element, "text") : colours[Number(states[step])];
      context.fillRect((place % across) * cell, Math.floor(place / across) * cell, size, size);
    });
  }, [box, states, chosen, scale, useStore(theme)]);

  /** @param {MouseEvent} event */
  function onPointer(event) {
    const step =
      steps[Math.floor(event.offsetY / cell) * across + Math.floor(event.offsetX / cell)];
    if (step === undefined || !canvas.current) return;
    canvas.current.title = `${names[step]}: ${STEP_STATES[Number(states[step])]}`;
    if (event.type === "click") navigate(hrefWith({ step: names[step] }));
  }

  const caption = plural(steps.length, "step");
  const size = {
    width: `${across * cell}px`,
    height: `${rows * cell}px`,
    left: `${BLOCK_INSET.x}px`,
    top: `${BLOCK_INSET.top}px`,
  };
  return html`<div class="block" style=${position(box)}>
    ${caption} <span class="muted">${names[steps[0]]}, …</span>
    <canvas ref=${canvas} width=${across * cell * scale} height=${rows * cell * scale} style=${size} role="img"
      aria-label="${caption}, which the table lists" onMouseMove=${onPointer} onClick=${onPointer}></canvas>
  </div>`;
}
