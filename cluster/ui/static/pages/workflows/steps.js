/** A workflow's steps, the failed and parked ones first: a list with errors and durations, and a timeline. */

import { Card, empty, segments } from "../../components/layout.js";
import { table } from "../../components/table.js";
import { badge, taskName, toneOf } from "../../components/values.js";
import { reasonLine, withWaitReasons } from "../../components/wait-reasons.js";
import { get, path } from "../../lib/api.js";
import { count, duration } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePoll } from "../../lib/polling.js";
import { hrefWith } from "../../lib/router.js";
import { dateTime, now, toMs } from "../../lib/time.js";
import { useMemo, useState } from "../../vendor/preact-hooks.js";
import { STEP_STATES, stateOfStep, WAIT_STATES } from "./graph.js";

/** @typedef {{name: string, state: string, details?: Api.StepView}} Row */

/** The states that are listed before the others, the most urgent one last. */
const FIRST = ["parked", "dead"];
const SHOWN_STEPS = 50;
const MAX_PAGE = 1_000;
/** Up to this many steps are read one by one in a poll. */
const SINGLE_READS = 8;

/**
 * Reads the steps whose details may have changed into `known`. The graph has only their states.
 * @param {string} id
 * @param {Row[]} rows
 * @param {Map<string, Api.StepView>} known
 * @param {boolean} leading Whether the rows are the first ones of their states.
 */
async function loadDetails(id, rows, known, leading) {
  /** @param {Row} row */
  function isUnknown({ name, state }) {
    const details = known.get(name);
    return state !== "waiting" && !(details && stateOfStep(details) === state);
  }
  const unread = rows.filter(
    (row) => row.state === "running" || (row.state === "scheduled" && leading) || isUnknown(row),
  );
  /** @param {import("../../lib/api.js").Query} query */
  async function read(query) {
    /** @type {Api.WorkflowView} */
    const { steps, cursor } = await get(path`v1/workflows/${id}`, query);
    for (const [name, step] of Object.entries(steps)) known.set(name, step);
    return { cursor, amount: Object.keys(steps).length };
  }
  /** @param {Row} row */
  const listedAs = ({ state }) => (WAIT_STATES.some((one) => one === state) ? "scheduled" : state);
  for (const state of new Set(leading ? unread.map(listedAs) : [])) {
    let left = rows.filter((row) => listedAs(row) === state).length;
    /** @type {string | null} */
    let cursor = null;
    do {
      const page = await read({ state, limit: Math.min(left, MAX_PAGE), cursor });
      cursor = page.cursor;
      left -= page.amount;
    } while (cursor && left > 0);
  }
  // The API lists the steps with a wait state among the scheduled ones, perhaps far behind others.
  const wanted = (leading ? unread.filter(isUnknown) : unread).sort(
    (a, b) => Number(isUnknown(b)) - Number(isUnknown(a)),
  );
  await Promise.all(wanted.slice(0, SINGLE_READS).map(({ name }) => read({ step: name })));
  return true;
}

/** @param {Row} row */
function spanOf({ details }) {
  if (!details?.started_at) return null;
  const fromMs = toMs(details.started_at);
  return { fromMs, untilMs: Math.max(fromMs, toMs(details.finished_at ?? now())) };
}

/** @param {Row} row */
function took(row) {
  const span = spanOf(row);
  return duration(span && span.untilMs - span.fromMs);
}

/** @param {Row} row */
function stepLink({ name }) {
  return html`<a href=${hrefWith({ step: name })}>${taskName(name)}</a>`;
}

/** @param {{graph: Api.WorkflowGraph, state?: string}} props */
export function Steps({ graph, state }) {
  const { workflow_id: id, names, states, step_counts: counts } = graph;
  const [search, setSearch] = useState("");
  const [limit, setLimit] = useState(SHOWN_STEPS);
  /** @type {Map<string, Api.StepView>} */
  const known = useMemo(() => new Map(), [id, graph.retries]);
  const matches = names
    .map((name, step) => ({ name, state: STEP_STATES[Number(states[step])] }))
    .filter((row) => (!state || row.state === state) && row.name.includes(search))
    .sort((a, b) => FIRST.indexOf(b.state) - FIRST.indexOf(a.state));
  const shown = matches.slice(0, limit);
  const polled = usePoll(
    () => loadDetails(id, shown, known, !search),
    [id, graph.retries, shown],
    2_000,
  );
  const rows = shown.map((row) => {
    const details = known.get(row.name);
    return { ...row, details: details && stateOfStep(details) === row.state ? details : undefined };
  });
  const filters = [undefined, ...STEP_STATES.filter((each) => counts[each] || each === state)].map(
    (each) => ({
      text: each ? `${count(counts[each] ?? 0)} ${each}` : "All",
      href: hrefWith({ state: each }),
      current: each === state,
    }),
  );
  const onInput = (/** @type {Event} */ event) =>
    setSearch(/** @type {HTMLInputElement} */ (event.target).value);
  const aside = html`${segments("Step state", filters)}<input type="search" aria-label="Find a step" placeholder="Find a step" onInput=${onInput} />`;
  const scope =
    rows.length < states.length &&
    html`<span class="muted">Of the ${count(rows.length)} listed steps</span>`;
  return html`<div class="stack steps" aria-busy=${!polled.data && !polled.error && !known.size}>
    <${Card} title="Steps" aside=${aside}>
      ${rows.length ? stepTable(rows) : empty("No steps match")}
      ${
        matches.length > limit &&
        html`<div class="pager">
          <button type="button" onClick=${() => setLimit(limit + 4 * SHOWN_STEPS)}>Show more of ${count(matches.length)}</button>
        </div>`
      }
    <//>
    <${Card} title="Timeline" aside=${scope}>${timeline(rows)}<//>
  </div>`;
}

/** @param {Row[]} rows */
function stepTable(rows) {
  const unfinished = rows.flatMap(({ state, details }) =>
    details && !details.finished_at ? [{ execution_id: details.execution_id, state }] : [],
  );
  return withWaitReasons(unfinished, (reasons) => {
    const reasonOf = (/** @type {Row} */ { details }) => reasons[details?.execution_id ?? ""];
    const failed = rows.some(({ details }) => details?.error);
    const waits = rows.some(reasonOf);
    return table("Steps", rows, (row) => row.name, [
      { title: "Step", kind: failed || waits ? "" : "fill", cell: stepLink },
      { title: "State", cell: ({ state }) => badge(state) },
      { title: "Duration", kind: "number", cell: took },
      (failed || waits) && {
        title: waits ? "Why" : "Error",
        kind: "fill wrap below",
        cell(row) {
          const { error, queue, execution_id: execution } = row.details ?? {};
          return [
            error && html`<span class="problem bad mono clamped">${error}</span>`,
            reasonLine(reasonOf(row), { queue, execution }),
          ];
        },
      },
    ]);
  });
}

/** @param {Row[]} rows */
function timeline(rows) {
  const bars = rows
    .flatMap((row) => {
      const span = spanOf(row);
      return span ? [{ row, ...span }] : [];
    })
    .sort((a, b) => a.fromMs - b.fromMs);
  if (!bars.length) return empty("None of these steps has started");
  const startMs = bars[0].fromMs;
  const endMs = Math.max(startMs + 1, ...bars.map((bar) => bar.untilMs));
  const percent = (/** @type {number} */ ms) => `${(100 * ms) / (endMs - startMs)}%`;
  return html`<div class="body"><div class="timeline">
    ${bars.map(({ row, fromMs, untilMs }) => {
      const label = `${row.state}, started after ${duration(fromMs - startMs)}, ran for ${took(row)}`;
      return html`<span class="name">${stepLink(row)}</span>
        <div class="track" role="img" aria-label=${label} title=${label}>
          <i class=${toneOf(row.state)} style=${{ left: percent(fromMs - startMs), width: percent(untilMs - fromMs) }}></i>
        </div>`;
    })}
    <span></span>
    <div class="axis ends">
      <span>${dateTime(startMs).slice(11)}</span>
      <span>${duration(endMs - startMs)}</span>
      <span>${dateTime(endMs).slice(11)}</span>
    </div>
  </div></div>`;
}
