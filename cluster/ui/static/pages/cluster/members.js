/** The members with their votes and progress, and the controls that change them or the leader. */

import { dialogButton, formDialog } from "../../components/actions.js";
import { checkbox } from "../../components/forms.js";
import { Card, notice } from "../../components/layout.js";
import { reportedProgress } from "../../components/progress.js";
import { table } from "../../components/table.js";
import { badge } from "../../components/values.js";
import { path, sendUnrepeatable } from "../../lib/api.js";
import { NONE } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { canOnCluster } from "../../lib/session.js";

/** @type {Record<Api.JoinStage, string>} */
const STAGES = {
  connecting: "Waiting for it to connect",
  snapshot: "Receiving the state",
  log: "Receiving the log",
  history: "Copying the history",
  upgrade: "Needs a newer release",
};

/**
 * @param {Api.ClusterView} view The leader's view, if there is a leader.
 * @param {Api.NodeStatusList} [list] Missing if the key cannot read the whole cluster.
 */
export function membersCard(view, list) {
  const ownView = (/** @type {Api.NodeView} */ { name }) =>
    list?.nodes.find((node) => node.name === name)?.view;
  const changeable = canOnCluster("admin") && view.role === "leader" && view.nodes.length > 1;
  return html`<${Card} title="Members">
    ${table("Members", view.nodes, (node) => node.name, [
      { title: "Node", cell: (node) => html`<strong>${node.name}</strong>` },
      !list && { title: "Role", cell: (node) => badge(node.connected ? node.role : "unreachable") },
      { title: "Vote", cell: (node) => vote(node, ownView(node), view) },
      { title: "Address", cell: (node) => node.http_url },
      { title: "Raft address", kind: "optional", cell: (node) => node.raft ?? NONE },
      changeable && {
        title: "Actions",
        kind: "actions",
        cell: (node) => controls(node, view, list?.node),
      },
    ])}
  <//>`;
}

/**
 * @param {Api.NodeView} node
 * @param {Api.ClusterView | null | undefined} own The node's own view.
 * @param {Api.ClusterView} leader
 */
function vote(node, own, leader) {
  if (node.votes !== false && (node.standing ?? "voter") === "voter") return "Yes";
  if (!node.progress) return "Not yet";
  const { stage, percent, obstacle } = node.progress;
  const total = leader.archive?.executions;
  const copied = total && own?.archive && Math.min(own.archive.executions ?? 0, total);
  const done = stage === "history" && total ? { done: copied, total } : percent;
  return html`Not yet<small>${obstacle ?? STAGES[stage]}</small>${own && reportedProgress(done)}`;
}

/**
 * @param {Api.NodeView} node
 * @param {Api.ClusterView} leader
 * @param {string} [serving] The node that serves this page.
 */
function controls(node, leader, serving) {
  const subject = `node ${node.name}`;
  const mayLead = node.name !== leader.node && node.votes && node.connected;
  return [
    mayLead && dialogButton("Make leader", subject, () => transferDialog(node.name)),
    dialogButton("Remove", subject, () => removeDialog(node, leader, serving)),
  ];
}

/** @param {string} name */
function transferDialog(name) {
  async function submit() {
    await sendUnrepeatable("POST", "v1/cluster/transfer", { name });
    return `Node ${name} is the leader.`;
  }
  return formDialog(
    { title: `Make node ${name} the leader?`, confirm: "Transfer leadership", submit },
    html`<p>Writes and deliveries pause for a moment. Clients and workers retry by themselves.</p>`,
  );
}

/**
 * @param {Api.NodeView} node
 * @param {Api.ClusterView} leader
 * @param {string} [serving]
 */
function removeDialog({ name, votes }, leader, serving) {
  /** @param {Record<string, string>} values */
  async function submit(values) {
    const query = "lose_history" in values ? "?lose_history=true" : "";
    await sendUnrepeatable("DELETE", path`v1/cluster/members/${name}` + query);
    return `Removed node ${name}.`;
  }
  const others = leader.nodes.filter((node) => node.name !== name);
  const voters = others.filter((node) => node.votes).length;
  const spare = Math.floor((voters - 1) / 2);
  const left = `${voters} ${voters === 1 ? "voter remains" : "voters remain"}`;
  const elsewhere = `This page is served by node ${name}. Continue at ${others[0]?.http_url}/ui/.`;
  return formDialog(
    { title: `Remove node ${name}?`, confirm: "Remove node", danger: true, submit },
    html`<p>
        The node stops, and can only return as a new node with an empty data directory. ${left}, and${" "}
        ${spare > 0 ? `${spare} may fail` : "the cluster stops if one fails"}.
      </p>
      ${name === serving && notice("warning", elsewhere)}
      ${votes && checkbox("Remove it even if it has history that no other node has", "lose_history")}`,
  );
}
