/** The cluster: its members and leader, each node's replication, disk, clock and version, and API keys. */

import { Attention } from "../../components/attention.js";
import { PauseClusterButton } from "../../components/cluster-pause.js";
import { Card, facts, loaded, PageHeader } from "../../components/layout.js";
import { memoryUse } from "../../components/progress.js";
import { table } from "../../components/table.js";
import { badge } from "../../components/values.js";
import { get } from "../../lib/api.js";
import { bytes, count, duration, NONE } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePoll } from "../../lib/polling.js";
import { can, canOnCluster, directoryUrl } from "../../lib/session.js";
import { dateTime } from "../../lib/time.js";
import { ApiKeys } from "./api-keys.js";
import { membersCard } from "./members.js";

/** @import {View} from "../../lib/html.js" */

export function ClusterPage() {
  return html`
    <${PageHeader} title="Cluster"><${PauseClusterButton} /><//>
    ${can("read") && html`<${Attention} subject="cluster" />`}
    ${directoryUrl() ? html`<${Directory} />` : html`<${Servers} />`}`;
}

function Servers() {
  return html`
    ${canOnCluster("read") ? html`<${Nodes} />` : html`<${Members} />`}
    ${canOnCluster("admin") && html`<${ApiKeys} />`}`;
}

/** A directory has one node, without a port, peers or API keys. */
function Directory() {
  /** @type {import("../../lib/polling.js").Polled<Api.ClusterView>} */
  const polled = usePoll(() => get("v1/cluster"), []);
  return loaded(
    polled,
    (view) => html`<div class="card body">
      ${facts([
        ["Address", directoryUrl()],
        ["Last backup", lastBackup(view)],
        memory(view),
        ["Disk free", bytes(view.disk_free_bytes)],
        ["Archive", archive(view.archive)],
        ["Version", view.version],
      ])}
    </div>`,
  );
}

/**
 * @param {Api.ClusterView} view
 * @returns {[string, View]}
 */
function memory(view) {
  return [
    view.state_budget_bytes ? "Memory budget" : "Memory (no budget)",
    memoryUse(view.state_bytes, view.state_budget_bytes, !!view.memory_warning),
  ];
}

/** @param {Api.ClusterView} view */
function lastBackup({ last_backup_age_ms: ageMs }) {
  if (ageMs === undefined) return null; // The caller may not know.
  if (ageMs !== null) return `${duration(ageMs)} ago`;
  return html`None recorded<small>Run <code>timeball cluster backup FILE</code></small>`;
}

/** @param {Api.ClusterView} view */
function summary(view) {
  return html`<div class="card body">
    ${facts([
      ["Name", view.cluster],
      ["Id", view.cluster_id ?? NONE],
      [
        "Voters",
        `${view.nodes.filter(({ votes }) => votes !== false).length} of ${view.nodes.length}`,
      ],
      ["Leader", view.leader ?? "None"],
      memory(view),
      ["Last backup", lastBackup(view)],
      ["Term", count(view.term)],
      ["Commit index", count(view.commit_index)],
      ["Feature level", view.feature_level],
    ])}
  </div>`;
}

function Nodes() {
  /** @type {import("../../lib/polling.js").Polled<Api.NodeStatusList>} */
  const polled = usePoll(() => get("v1/cluster/nodes"), []);
  return loaded(polled, (list) => {
    const leaders = list.nodes.flatMap(({ view }) => (view?.role === "leader" ? [view] : []));
    const leader = leaders.sort((a, b) => b.term - a.term)[0];
    const best = leader ?? list.nodes.find(({ name }) => name === list.node)?.view;
    const seen = (/** @type {Api.NodeStatus} */ { name }) =>
      best?.nodes.find((node) => node.name === name);
    return html`
      ${best && [summary(best), membersCard(best, list)]}
      <${Card} title="Nodes">
        ${table("Nodes", list.nodes, (node) => node.name, [
          {
            title: "Node",
            cell: ({ name }) =>
              html`<strong>${name}</strong>${name === list.node && html`<span class="muted"> (this node)</span>`}`,
          },
          { title: "Role", cell: (node) => role(node, seen(node)) },
          {
            title: "Entries behind",
            kind: "number",
            cell: (node) => count(lagOf(node.name, leader)),
          },
          {
            title: "Last contact",
            kind: "number optional",
            cell: (node) => duration(seen(node)?.last_contact_ms),
          },
          { title: "Clock skew", kind: "number", cell: (node) => skew(seen(node)?.clock_skew_ms) },
          { title: "Disk free", kind: "number", cell: ({ view }) => bytes(view?.disk_free_bytes) },
          { title: "Archive", kind: "below", cell: ({ view }) => archive(view?.archive) },
          {
            title: "Version",
            cell: ({ view }) => (view ? html`${view.version}<small>${view.core}</small>` : NONE),
          },
        ])}
      <//>`;
  });
}

/**
 * How many committed entries a node lacks, according to the leader.
 * @param {string} name
 * @param {Api.ClusterView | undefined} leader
 */
function lagOf(name, leader) {
  const match = leader?.nodes.find((node) => node.name === name)?.match_index;
  return leader && match != null ? Math.max(leader.commit_index - match, 0) : null;
}

/**
 * @param {Api.NodeStatus} node
 * @param {Api.NodeView | undefined} seen
 */
function role({ view }, seen) {
  const catchingUp =
    view && seen && (seen.votes === false || (seen.standing ?? "voter") !== "voter");
  return catchingUp ? badge("catching up", "warning") : badge(view?.role ?? "unreachable");
}

/** @param {Api.ArchiveView | null | undefined} view */
function archive(view) {
  if (!view || view.state === "off") return view ? "Off" : NONE;
  const since = view.oldest_at ? ` since ${dateTime(view.oldest_at).slice(0, -3)}` : "";
  return html`${bytes(view.bytes)} of ${bytes(view.max_bytes)}${" "}
    ${view.state !== "complete" && html`<span title=${view.detail}>${badge(view.state, "warning")}</span>`}
    <small>${count(view.executions)} archived${since}</small>`;
}

/** @param {number | null | undefined} ms */
function skew(ms) {
  return ms ? `${ms < 0 ? "−" : "+"}${duration(Math.abs(ms))}` : duration(ms);
}

/** What a key may see that cannot read the whole cluster. */
function Members() {
  /** @type {import("../../lib/polling.js").Polled<Api.ClusterView>} */
  const polled = usePoll(() => get("v1/cluster"), []);
  return loaded(polled, (view) => [summary(view), membersCard(view)]);
}
