/** A histogram of the runs that come due, over all schedules that match the filters. */

import { Card, loaded, notice, segments } from "../../components/layout.js";
import { get } from "../../lib/api.js";
import { count, duration, plural } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePoll } from "../../lib/polling.js";
import { hrefWith, route } from "../../lib/router.js";
import {
  clockTime,
  DAY,
  dateTime,
  HOUR,
  MINUTE,
  toMs,
  zoneName,
  zoneOffsetMs,
} from "../../lib/time.js";

const PERIODS = [
  { name: "hour", text: "Hour", barMs: MINUTE, tickMs: 10 * MINUTE },
  { name: "day", text: "Day", barMs: 30 * MINUTE, tickMs: 3 * HOUR },
  { name: "week", text: "Week", barMs: 3 * HOUR, tickMs: DAY },
];
const TASKS_SHOWN = 5;

/** @typedef {typeof PERIODS[number]} Period */

/** @param {{filter: import("../../lib/api.js").Query}} props */
export function Forecast({ filter }) {
  const period = PERIODS.find(({ name }) => name === route.value.query.period) ?? PERIODS[1];
  const query = { ...filter, period: period.name };
  /** @type {import("../../lib/polling.js").Polled<Api.ScheduleForecast>} */
  const polled = usePoll(() => get("v1/schedules/forecast", query), [query], 60_000);
  if (polled.data?.schedules === 0) return null;
  const links = PERIODS.map(({ name, text }) => ({
    text,
    href: hrefWith({ period: name }),
    current: name === period.name,
  }));
  return html`<${Card} title="Forecast" aside=${segments("Period", links)}>
    ${loaded(polled, (forecast) => summary(forecast, period))}
  <//>`;
}

/**
 * @param {Api.ScheduleForecast} forecast
 * @param {Period} period
 */
function summary(forecast, period) {
  const { runs, schedules, busiest, estimated, omitted } = forecast;
  const prefix = omitted ? "At least " : estimated ? "About " : "";
  return html`<div class="body">
    ${omitted > 0 && notice("warning", `This forecast is partial: runs of ${plural(omitted, "schedule")} are missing. Add a filter, or choose a shorter period.`)}
    <p>
      <strong>${prefix}${plural(runs, "run")}</strong> in the next ${period.name}, from ${plural(schedules, "schedule")}.
      ${busiest && busiestMinute(busiest)}
    </p>
    ${busiest && histogram(forecast, period)}
    ${estimated > 0 && html`<small>Estimated for ${plural(estimated, "schedule")} whose interval counts from the end of each run, as if runs took no time.</small>`}
  </div>`;
}

/** @param {Api.BusiestMinute} minute */
function busiestMinute({ start_at, runs, tasks }) {
  const top = Object.entries(tasks)
    .sort((a, b) => b[1] - a[1])
    .slice(0, TASKS_SHOWN);
  const others = top.reduce((rest, [, each]) => rest - each, runs);
  if (others) top.push(["others", others]);
  const names = top.map(([task, each]) => `${task || "no task"} (${count(each)})`).join(", ");
  const target = listOf(toMs(start_at), toMs(start_at) + MINUTE);
  return html`${" "}The busiest minute is <a href=${target}>${minuteOf(start_at)}, with ${plural(runs, "run")}</a>: ${names}.`;
}

/** @param {string | number} at */
function minuteOf(at) {
  return dateTime(at).slice(0, -3);
}

/**
 * @param {number} fromMs
 * @param {number} untilMs
 */
function listOf(fromMs, untilMs) {
  const [due_after, due_before] = [fromMs, untilMs].map((ms) => new Date(ms).toISOString());
  return hrefWith({ due_after, due_before, cursor: null });
}

/**
 * @param {Api.ScheduleForecast} forecast
 * @param {Period} period
 */
function histogram({ start_at, end_at, runs_per_minute }, { barMs, tickMs }) {
  /** @type {(ms: number, stepMs: number) => boolean} */
  const isRound = (ms, stepMs) => (ms + zoneOffsetMs(ms)) % stepMs === 0;
  const [startMs, endMs] = [start_at, end_at].map(toMs);
  /** @type {{fromMs: number, runs: number}[]} */
  const bars = [];
  for (const [place, runs] of runs_per_minute.entries()) {
    const fromMs = startMs + place * MINUTE;
    if (!place || isRound(fromMs, barMs)) bars.push({ fromMs, runs });
    else bars[bars.length - 1].runs += runs;
  }
  const highest = Math.max(...bars.map((bar) => bar.runs));
  const chosenMs = toMs(route.value.query.due_after ?? "");
  return html`<div>
    <div class="histogram busy" role="group" aria-label="Runs over time">
      ${bars.map(({ fromMs, runs }, place) => {
        if (!runs) return html`<span></span>`;
        const untilMs = bars[place + 1]?.fromMs ?? endMs + 1;
        const label = `${plural(runs, "run")} from ${minuteOf(fromMs)}`;
        return html`<a href=${listOf(fromMs, untilMs)} title=${label} aria-label=${label}
          aria-current=${fromMs <= chosenMs && chosenMs < untilMs}>
          <i style=${{ height: `${(100 * runs) / highest}%` }}></i>
        </a>`;
      })}
    </div>
    <div class="axis">
      ${bars.map(({ fromMs }, place) => isRound(fromMs, tickMs) && html`<span style=${{ left: `${(100 * place) / bars.length}%` }}>${tickMs < DAY ? clockTime(fromMs) : dateTime(fromMs).slice(5, 10)}</span>`)}
    </div>
    <small class="muted">Each bar covers ${duration(barMs)}, and the highest has ${plural(highest, "run")}. Choose one to list its schedules. Times are in ${zoneName()}.</small>
  </div>`;
}
