/** A member's vote and catch-up progress, and the controls that change the members or the leader. */

import { dialogButton, formDialog } from "../../components/actions.js";
import { checkbox } from "../../components/forms.js";
import { notice } from "../../components/layout.js";
import { reportedProgress } from "../../components/progress.js";
import { path, send } from "../../lib/api.js";
import { NONE } from "../../lib/format.js";
import { html } from "../../lib/html.js";

const STAGES = {
  connecting: "Waiting for it to connect",
  snapshot: "Receiving the state",
  log: "Receiving the log",
  history: "Copying the history",
  upgrade: "Needs a newer release",
};

/**
 * @param {Api.NodeView | undefined} node
 * @param {Api.ClusterView | null} [own] The node's own view.
 * @param {Api.ClusterView} [leader]
 */
export function vote(node, own, leader) {
  if (!node) return NONE;
  if (node.votes !== false && (node.standing ?? "voter") === "voter") return "Yes";
  if (!node.progress) return "Not yet";
  const { stage, percent } = node.progress;
  const total = leader?.archive?.executions;
  const copied = total && own?.archive && Math.min(own.archive.executions ?? 0, total);
  const done = stage === "history" && total ? { done: copied, total } : percent;
  return html`Not yet<small>${STAGES[stage]}</small>${own && reportedProgress(done)}`;
}

/**
 * @param {Api.NodeView | undefined} node
 * @param {Api.ClusterView} leader
 * @param {string} serving The node that serves this page.
 */
export function memberControls(node, leader, serving) {
  if (!node) return null;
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
    await send("POST", "v1/cluster/transfer", { name });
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
 * @param {string} serving
 */
function removeDialog({ name, votes }, leader, serving) {
  /** @param {Record<string, string>} values */
  async function submit(values) {
    const query = "lose_history" in values ? "?lose_history=true" : "";
    /** @type {Api.Membership} */
    const { warnings = [] } = await send("DELETE", path`v1/cluster/members/${name}` + query);
    return `Removed node ${name}.${warnings.map((text) => ` Warning: ${text}.`).join("")}`;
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
