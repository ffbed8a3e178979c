/** A chart of values over time. It follows the theme, the time zone and its container's width. */

import { html } from "../lib/html.js";
import { theme, zone } from "../lib/preferences.js";
import { useStore } from "../lib/store.js";
import { clockTime, DAY, dateTime, MINUTE } from "../lib/time.js";
import { useLayoutEffect, useRef, useState } from "../vendor/preact-hooks.js";
import uPlot from "../vendor/uplot.js";

/**
 * @typedef {object} ChartProps
 * @property {string} label Describes the chart to screen readers.
 * @property {number[]} times
 * @property {{name: string, tone: string, values: (number | null)[]}[]} lines
 * @property {(value: number) => string} format
 */

const HEIGHT = 132;
const TICK_STEPS_MS = [1, 2, 5, 10, 20, 30, 60, 120, 360, 720, 1_440, 2_880, 4_320].map(
  (minutes) => minutes * MINUTE,
);

/**
 * Resolves one of the theme's colours, which a canvas cannot do.
 * @param {HTMLElement} element
 * @param {string} name
 */
export function colour(element, name, alpha = 1) {
  element.style.color = `var(--${name})`;
  return getComputedStyle(element).color.replace(")", `, ${alpha})`);
}

/**
 * @param {number} ms
 * @param {number} stepMs The distance between ticks.
 */
function tickLabel(ms, stepMs) {
  return stepMs >= DAY ? dateTime(ms).slice(5, 10) : clockTime(ms);
}

/**
 * @param {HTMLElement} element
 * @param {ChartProps} props
 * @param {(index: number | null) => void} onHover
 * @returns {uPlot.Options}
 */
function plotOptions(element, { lines, format }, onHover) {
  const axis = {
    font: "11px system-ui, sans-serif",
    stroke: () => colour(element, "muted"),
    ticks: { show: false },
  };
  return {
    width: element.clientWidth,
    height: HEIGHT,
    ms: 1,
    padding: [8, 14, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false }, sync: { key: "time" }, points: { show: false } },
    tzDate: (ms) => (zone.value === "utc" ? uPlot.tzDate(new Date(ms), "Etc/UTC") : new Date(ms)),
    scales: { y: { range: (_plot, _min, max) => [0, max * 1.1 || 1] } },
    axes: [
      {
        ...axis,
        size: 22,
        space: 52,
        incrs: TICK_STEPS_MS,
        grid: { show: false },
        values: (_plot, ticks, _axis, _space, stepMs) => ticks.map((ms) => tickLabel(ms, stepMs)),
      },
      {
        ...axis,
        size: 56,
        space: 30,
        grid: { stroke: () => colour(element, "border"), width: 1 },
        values: (_plot, ticks) => ticks.map(format),
      },
    ],
    series: [
      {},
      ...lines.map(({ tone }) => ({
        stroke: () => colour(element, `${tone}-solid`),
        fill: () => colour(element, `${tone}-solid`, 0.1),
        width: 1.5,
        spanGaps: false,
        points: { show: false, size: 3, filter: isolatedPoints },
      })),
    ],
    hooks: { setCursor: [(plot) => onHover(plot.cursor.idx ?? null)] },
  };
}

/**
 * Returns the values between two gaps, which a line would not show.
 * @param {uPlot} plot
 * @param {number} series
 */
function isolatedPoints(plot, series) {
  const values = plot.data[series];
  const alone = (/** @type {number} */ index) =>
    values[index] != null && values[index - 1] == null && values[index + 1] == null;
  return [...values.keys()].filter(alone);
}

/** @param {ChartProps} props */
function Chart(props) {
  const { label, times, lines, format } = props;
  const container = useRef(/** @type {HTMLDivElement | null} */ (null));
  const plot = useRef(/** @type {uPlot | null} */ (null));
  const [hovered, setHovered] = useState(/** @type {number | null} */ (null));
  /** @type {uPlot.AlignedData} */
  const data = [times, ...lines.map((line) => line.values)];

  useLayoutEffect(() => {
    const element = /** @type {HTMLDivElement} */ (container.current);
    const created = new uPlot(plotOptions(element, props, setHovered), data, element);
    const sizes = new ResizeObserver(() => {
      if (created.width !== element.clientWidth) {
        created.setSize({ width: element.clientWidth, height: HEIGHT });
      }
    });
    sizes.observe(element);
    plot.current = created;
    return () => {
      sizes.disconnect();
      created.destroy();
    };
  }, [useStore(theme), useStore(zone)]);
  useLayoutEffect(() => plot.current?.setData(data), [times, lines]);

  const index = hovered !== null && hovered < times.length ? hovered : null;
  return html`<div class="chart">
    <div ref=${container} class="plot" role="img" aria-label=${label}></div>
    <div class="legend">
      ${lines.map(({ name, tone, values }) => {
        const value = index === null ? null : values[index];
        return html`<span class=${tone}>${name}${value !== null && html` <b>${format(value)}</b>`}</span>`;
      })}
      ${index !== null && html`<time>${dateTime(times[index]).slice(5)}</time>`}
    </div>
  </div>`;
}

/** @param {ChartProps} props */
export function chart(props) {
  return html`<${Chart} ...${props} />`;
}
