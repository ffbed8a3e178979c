/** Previews a schedule's next runs, and its runs around the next daylight saving time changes. */

import { inUnits, problemText } from "../../components/form-problems.js";
import { notice } from "../../components/layout.js";
import { badge } from "../../components/values.js";
import { messageOf, postQuery } from "../../lib/api.js";
import { html } from "../../lib/html.js";
import { DAY, MINUTE, now, relative, toInput, toMs } from "../../lib/time.js";
import { useEffect, useRef, useState } from "../../vendor/preact-hooks.js";

/** @typedef {{title: string, fires: Api.FireView[]}} Section */

const TYPING_PAUSE_MS = 300;
const WEEK = 7 * DAY;

/**
 * @param {unknown} schedule
 * @param {number} count
 * @param {number} [after]
 * @returns {Promise<Api.SchedulePreviewed>}
 */
export function preview(schedule, count, after) {
  return postQuery("v1/schedules/preview", { schedule, count, after });
}

/**
 * Finds the times in the next year at which a zone's offset changes.
 * @param {string} timeZone
 */
function clockChanges(timeZone) {
  const format = new Intl.DateTimeFormat("en", { timeZone, timeZoneName: "longOffset" });
  const offset = (/** @type {number} */ ms) => format.format(ms).split(" ").at(-1);
  const changes = [];
  for (let week = 0; week < 52; week++) {
    let low = now() + week * WEEK;
    let high = low + WEEK;
    if (offset(low) === offset(high)) continue;
    while (high - low > MINUTE) {
      const middle = Math.floor((low + high) / 2);
      if (offset(middle) === offset(low)) low = middle;
      else high = middle;
    }
    changes.push({
      ms: high,
      day: new Intl.DateTimeFormat("en-GB", { timeZone, dateStyle: "long" }).format(high),
    });
  }
  return changes;
}

/**
 * @param {Api.SchedulePreviewed} next
 * @returns {Promise<Section[]>}
 */
async function aroundClockChanges({ fires, ...view }) {
  const schedule = view.exact_schedule ?? view.schedule;
  if (fires.length < 2) return [];
  const [before, last] = fires.slice("immediately" in schedule ? -2 : 0);
  const gapMs = toMs(last.nominal_at) - toMs(before.nominal_at);
  const untilMs = "until" in schedule && schedule.until ? toMs(schedule.until) : Infinity;
  const startMs = "start" in schedule && schedule.start ? toMs(schedule.start) : 0;
  const changes = clockChanges(fires[0].time_zone).filter(({ ms }) => startMs < ms && ms < untilMs);
  return Promise.all(
    changes.map(async ({ ms, day }) => ({
      title: `Clocks change on ${day}`,
      fires: (await preview(schedule, 3, Math.round(ms - 1.5 * gapMs))).fires,
    })),
  );
}

/**
 * @param {Api.FireView[]} fires
 * @param {boolean} [inChosenZone] Instead of the schedule's own zone, in which it is edited.
 */
export function fireList(fires, inChosenZone = false) {
  return html`<ol class="fires">
    ${fires.map(({ local, nominal_at, due_at, excluded, why }) => {
      const shown = inChosenZone ? toInput(nominal_at) : local;
      const [, day, time, offset] = /^(.*)T([\d:]+)[.\d]*(.*)$/.exec(shown) ?? [];
      const weekday = new Date(day).toLocaleDateString("en", { weekday: "short", timeZone: "UTC" });
      return html`<li>
        <div>
          <span><span class="weekday">${weekday}</span> ${day} <strong>${time}</strong> <span class="muted">${offset}</span></span>
          ${excluded ? badge("excluded") : html`<span class="muted optional">${relative(due_at)}</span>`}
        </div>
        ${why.map((text) => html`<small class="problem warning">${messageOf(inUnits(text))}</small>`)}
      </li>`;
    })}
  </ol>`;
}

/** @param {{request: () => object}} props `request` returns what to preview, or throws what is wrong. */
export function Preview({ request }) {
  const element = useRef(/** @type {HTMLElement | null} */ (null));
  /** @typedef {{next?: Api.SchedulePreviewed, changes?: Section[], problem?: string}} Shown */
  const [{ next, changes, problem }, show] = useState(/** @type {Shown} */ ({}));
  useEffect(() => {
    let current = true;
    async function load() {
      const next = await postQuery("v1/schedules/preview", { ...request(), count: 5 });
      // This is extra: the browser may not know the zone, or the schedule may end too soon.
      return { next, changes: await aroundClockChanges(next).catch(() => []) };
    }
    const timer = setTimeout(async () => {
      const shown = await load().catch((error) => ({
        problem: problemText(error, element.current?.closest("form")),
      }));
      if (current) show(shown);
    }, TYPING_PAUSE_MS);
    return () => {
      current = false;
      clearTimeout(timer);
    };
  }, [request]);
  const sections = next ? [{ title: "Next runs", fires: next.fires }, ...(changes ?? [])] : [];
  return html`<section ref=${element} class="preview stack" aria-label="Preview">
    <p role="status"><strong>${next?.description ?? "Preview"}</strong></p>
    ${problem && notice("warning", problem)}
    ${next?.warnings?.map((warning) => notice("warning", inUnits(warning)))}
    ${sections.map(({ title, fires }) => html`<div><h3>${title}</h3>${fireList(fires)}</div>`)}
  </section>`;
}
