/** Shows what needs attention. The server decides what that is. */

import { get, messageOf } from "../lib/api.js";
import { count } from "../lib/format.js";
import { html } from "../lib/html.js";
import { usePoll } from "../lib/polling.js";
import { href } from "../lib/router.js";
import { useState } from "../vendor/preact-hooks.js";
import { advice } from "./advice.js";
import { icon } from "./icons.js";
import { Card, notice } from "./layout.js";

const SHOWN = 5;
const TONES = /** @type {const} */ ({ critical: "bad", warning: "warning", info: "info" });

/** @param {{subject?: "cluster"}} props With a subject, it shows only problems. */
export function Attention({ subject }) {
  const [all, setAll] = useState(false);
  /** @type {import("../lib/polling.js").Polled<Api.FindingList>} */
  const { data, error } = usePoll(() => get("v1/attention", { subject }), [subject], 5_000);
  const findings = [...(error ? [failure(error)] : []), ...(data?.findings ?? [])];
  if (!findings.length) {
    return html`<div aria-busy=${!data}>
      ${!subject && (data ? notice("good", html`<strong>Nothing needs attention.</strong>`) : notice("info", "Checking…"))}
    </div>`;
  }
  const shown = all ? findings : findings.slice(0, SHOWN);
  const hidden = findings.length - shown.length;
  const omitted = data ? data.total - data.findings.length : 0;
  const aside = omitted > 0 && html`<span class="muted">${count(omitted)} more are left out</span>`;
  return html`<${Card} title="Needs attention" aside=${aside}>
    <ul class="findings">
      ${shown.map(
        (each) => html`<li class=${TONES[each.severity]}>
          ${icon(TONES[each.severity])}
          <div>
            <a href=${pageOf(each)}>${each.title}</a>
            <span class="muted">${advice(each.detail, subjectOf(each))}</span>
          </div>
        </li>`,
      )}
    </ul>
    ${hidden > 0 && html`<button type="button" onClick=${() => setAll(true)}>Show ${hidden} more</button>`}
  <//>`;
}

/** @param {Api.Finding} finding */
function pageOf({ subject, id, cause }) {
  if (cause === "parked") return href("executions", "", { queue: id, state: "parked" });
  return href(subject, id ?? "");
}

/** @param {Api.Finding} finding */
function subjectOf({ subject, id }) {
  const kind = { queues: "queue", limits: "limit", schedules: "schedule" }[subject];
  return kind ? { [kind]: id } : {};
}

/**
 * A check that failed must not pass for one that found nothing.
 * @param {unknown} error
 * @returns {Api.Finding}
 */
function failure(error) {
  const detail = messageOf(error);
  return { severity: "critical", title: "Cannot check the cluster", detail, subject: "cluster" };
}
