/** The pause of the whole cluster: the button that begins it, and the notice on every page. */

import { get, send } from "../lib/api.js";
import { count } from "../lib/format.js";
import { html } from "../lib/html.js";
import { usePoll } from "../lib/polling.js";
import { canOnCluster } from "../lib/session.js";
import { actionButton, dialogButton, formDialog } from "./actions.js";
import { notice } from "./layout.js";
import { timestamp } from "./values.js";

export function PauseClusterButton() {
  /** @type {Api.ClusterView | undefined} */
  const cluster = usePoll(() => get("v1/cluster"), [], 5_000).data;
  if (!cluster || cluster.pause || !canOnCluster("admin")) return null;
  return dialogButton("Pause cluster", "", pauseDialog);
}

function pauseDialog() {
  async function submit() {
    await send("POST", "v1/cluster/pause");
    return "Paused the cluster";
  }
  return formDialog(
    { title: "Pause the cluster?", confirm: "Pause", danger: true, submit },
    html`<p>
      No queue delivers a job or a notification until you resume the cluster. New jobs are still
      accepted, and running jobs go on.
    </p>`,
  );
}

/** @param {Api.ClusterPause} pause */
export function pauseNotice({ since_at, running }) {
  async function resume() {
    await send("POST", "v1/cluster/resume");
    return "Resumed the cluster";
  }
  return notice(
    "warning",
    html`<strong>The cluster is paused</strong> since ${timestamp(since_at)}. New jobs wait. ${runningText(running)}
      <span class="links">${canOnCluster("admin") && actionButton("Resume cluster", "", resume)}</span>`,
  );
}

/** @param {Api.ClusterPause["running"]} jobs A key that is limited to queues gets no count. */
function runningText(jobs) {
  if (typeof jobs !== "number") return "";
  if (jobs === 0) return "No job is running.";
  return jobs === 1 ? "1 job is still running." : `${count(jobs)} jobs are still running.`;
}
