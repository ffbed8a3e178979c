/** Line icons on a 16 × 16 grid. They are decoration: a label always accompanies them. */

import { html } from "../lib/html.js";

const CIRCLE = "M8 1.75a6.25 6.25 0 1 0 0 12.5 6.25 6.25 0 0 0 0-12.5z";
const PATHS = {
  overview: "M1.5 8.5h3l2-5.5 3 10 2-4.5h3",
  queues: "M2 4h12M2 8h12M2 12h7",
  audit: "M3.5 1.5h9v13h-9zM6 5h4M6 8h4M6 11h2",
  limits: "M2.6 12.5a6.25 6.25 0 1 1 10.8 0zM8 9.5l2.5-3.5",
  tenants: "M8 2a2.75 2.75 0 1 0 0 5.5A2.75 2.75 0 0 0 8 2zM2.5 14a5.5 4.5 0 0 1 11 0z",
  schedules: `${CIRCLE}M8 4.5V8l2.5 1.5`,
  executions: "M4.5 2.5v11l8.5-5.5z",
  workflows: "M1.5 6h4v4h-4zM10.5 1.5h4v4h-4zM10.5 10.5h4v4h-4zM5.5 8H8M10.5 3.5H8v9h2.5",
  dead: "M1.5 3.5h13v9h-13zM1.5 4 8 9l6.5-5",
  workers:
    "M4 4h8v8H4zM6.5 1.5V4M9.5 1.5V4M6.5 12v2.5M9.5 12v2.5M1.5 6.5H4M1.5 9.5H4M12 6.5h2.5M12 9.5h2.5",
  cluster: "M2 2.5h12v4.5H2zM2 9h12v4.5H2zM4.5 4.75h.5M4.5 11.25h.5",
  bulk: "M8 1.75 1.75 5 8 8.25 14.25 5zM1.75 8 8 11.25 14.25 8M1.75 11 8 14.25 14.25 11",
  notifications: "M2.5 11.5h11L12 9V6a4 4 0 0 0-8 0v3zM6.5 14h3",
  search: "M7 2a5 5 0 1 0 0 10A5 5 0 0 0 7 2zM10.75 10.75 14 14",
  good: `${CIRCLE}M5.25 8.25l2 2 3.5-4`,
  info: `${CIRCLE}M8 7.5V11M8 5v.1`,
  warning: "M8 2 1.5 13.5h13zM8 6.5v3M8 11.5v.1",
  bad: `${CIRCLE}M8 4.75V8.5M8 11v.1`,
};

/** @param {keyof typeof PATHS} name */
export function icon(name) {
  return html`<svg class="icon" viewBox="0 0 16 16" aria-hidden="true"><path d=${PATHS[name]} /></svg>`;
}

export function logo() {
  return html`<svg class="logo" viewBox="0 0 24 24" aria-hidden="true">
    <path d="M12 1v20M6 22h12" /><circle cx="12" cy="9.5" r="6" />
  </svg>`;
}
