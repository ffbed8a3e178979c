/** The four charts of the overview and of a queue: throughput, failures, fire lag and backlog. */

import { get } from "../lib/api.js";
import { compact, count, duration } from "../lib/format.js";
import { html } from "../lib/html.js";
import { usePoll } from "../lib/polling.js";
import { hrefWith, route } from "../lib/router.js";
import { DAY, HOUR, MINUTE, now, toMs } from "../lib/time.js";
import { chart } from "./chart.js";
import { historyNotice, loaded, notice, segments } from "./layout.js";

const ARCHIVE_DELAY_MS = 1_000;
const MIN_BUCKETS = 15;
const RANGES = [
  { name: "5m", text: "5 min", ms: 5 * MINUTE, pollMs: 5_000 },
  { name: "1h", text: "1 h", ms: HOUR, pollMs: 5_000 },
  { name: "6h", text: "6 h", ms: 6 * HOUR, pollMs: 30_000 },
  { name: "24h", text: "24 h", ms: DAY, pollMs: 60_000 },
  { name: "7d", text: "7 d", ms: 7 * DAY, pollMs: 60_000 },
];

export function chosenRange() {
  return RANGES.find(({ name }) => name === route.value.query.range) ?? RANGES[0];
}

export function rangePicker() {
  const links = RANGES.map((range) => ({
    text: range.text,
    href: hrefWith({ range: range.name }),
    current: range === chosenRange(),
  }));
  return segments("Time range", links);
}

/**
 * @param {import("../lib/api.js").Query} query
 * @param {number} [slowdown] How many times less often to poll than the charts.
 * @returns {import("../lib/polling.js").Polled<Api.Statistics>}
 */
export function useStatistics(query, slowdown = 1) {
  const { ms, pollMs } = chosenRange();
  const load = () => get("v1/history/statistics", { ...query, after: Math.round(now() - ms) });
  return usePoll(load, [query, ms], pollMs * slowdown);
}

/** @param {{queue?: string}} props */
export function StatisticsCharts({ queue }) {
  return loaded(useStatistics({ queue }), (statistics) => [
    historyNotice(statistics.history),
    statistics.series[0]?.backlog_is_partial &&
      notice("info", "The backlog chart has gaps, because only the fullest queues are sampled."),
    statistics.history.state !== "off" &&
      html`<div class="charts">${panels(statistics).map(panel)}</div>`,
  ]);
}

/** @param {ReturnType<typeof panels>[number]} props */
function panel({ title, figure, note, ...drawn }) {
  return html`<section class="card" aria-label=${title}>
    <header class="figure">
      <h2>${title}</h2>
      <p><strong>${figure}</strong> <span class="muted">${note}</span></p>
    </header>
    ${chart({ ...drawn, label: `${title} over time: ${figure} ${note}` })}
  </section>`;
}

/**
 * Drops the time before a new cluster or queue had any job, so that its charts use their width.
 * @param {Api.StatisticsBucket[]} buckets
 */
function fromFirstData(buckets) {
  const first = buckets.findIndex((one) => one.scheduled != null || one.fire_lag_ms);
  return buckets.slice(Math.max(Math.min(first, buckets.length - MIN_BUCKETS), 0));
}

/** @param {Api.Statistics} statistics */
function panels({ series, start_at, end_at, step_ms: stepMs }) {
  const total = series[0]?.total;
  /** @type {Api.StatisticsBucket[]} */
  const all = fromFirstData(series[0]?.buckets ?? [{ start_at }, { start_at: end_at }]);
  /** @param {Api.StatisticsBucket} bucket */
  function perSecond({ start_at, succeeded = 0 }) {
    // The last interval is still in progress, and the archive is a moment behind.
    const spanMs = Math.min(now() - ARCHIVE_DELAY_MS - toMs(start_at), stepMs);
    return spanMs < Math.min(stepMs, MINUTE) ? null : (succeeded * 1_000) / spanMs;
  }
  const latest = all.findLast((bucket) => bucket.scheduled != null);
  const times = all.map((bucket) => toMs(bucket.start_at));
  /**
   * @param {string} name
   * @param {string} tone
   * @param {(bucket: Api.StatisticsBucket) => number | null | undefined} value
   */
  const line = (name, tone, value) => ({
    name,
    tone,
    values: all.map((one) => value(one) ?? null),
  });
  return [
    {
      title: "Throughput",
      figure: count(total?.succeeded ?? 0),
      note: "succeeded",
      times,
      format: compact,
      lines: [line("Succeeded per second", "good", perSecond)],
    },
    {
      title: "Failures",
      figure: count(total?.failed_attempts ?? 0),
      note: `failed attempts, ${count(total?.dead ?? 0)} died`,
      times,
      format: compact,
      lines: [
        line("Failed attempts", "warning", (bucket) => bucket.failed_attempts ?? 0),
        line("Died", "bad", (bucket) => bucket.dead ?? 0),
      ],
    },
    {
      title: "Fire lag",
      figure: duration(total?.fire_lag_ms?.p99),
      note: "at p99",
      times,
      format: duration,
      lines: [
        line("p99", "busy", (bucket) => bucket.fire_lag_ms?.p99),
        line("p50", "neutral", (bucket) => bucket.fire_lag_ms?.p50),
      ],
    },
    {
      title: "Backlog",
      figure: count(latest?.due ?? latest?.backlog),
      // Suspended executions need no worker, and a line for them would flatten the others.
      note: latest?.suspended ? `due, ${count(latest.suspended)} suspended` : "due",
      times,
      format: compact,
      lines: [
        line("Due", "busy", (bucket) => bucket.due ?? bucket.backlog),
        line("Running", "good", (bucket) => bucket.leased),
      ],
    },
  ];
}
