/** Decides what is wrong with the nodes. */

import { messageOf } from "../../lib/api.js";
import { bytes, count } from "../../lib/format.js";
import { href } from "../../lib/router.js";

/** @import {Finding} from "../overview/findings.js" */

/** The nodes are asked at slightly different moments, so a small lag means nothing. */
const LAGGING_ENTRIES = 5_000;

/**
 * Returns the view of the leader with the highest term, if it responded.
 * @param {Api.NodeStatus[]} nodes
 */
export function leaderView(nodes) {
  const leaders = nodes.flatMap(({ view }) => (view?.role === "leader" ? [view] : []));
  return leaders.sort((a, b) => b.term - a.term)[0];
}

/**
 * How many committed entries a node lacks, according to the leader.
 * @param {string} name
 * @param {Api.ClusterView | undefined} leader
 */
export function lagOf(name, leader) {
  const match = leader?.nodes.find((node) => node.name === name)?.match_index;
  return leader && match != null ? Math.max(leader.commit_index - match, 0) : null;
}

/**
 * @param {Api.NodeStatusList} list
 * @returns {Finding[]}
 */
export function nodeFindings({ nodes }) {
  /** @type {Map<string, Finding>} */
  const findings = new Map();
  /** @type {(tone: Finding["tone"], title: string, detail: string) => void} */
  const add = (tone, title, detail) => {
    findings.set(title, { tone, title, detail: messageOf(detail), target: href("cluster") });
  };
  const leader = leaderView(nodes);
  if (!nodes.some(({ view }) => view?.leader))
    add("bad", "The cluster has no leader", "Jobs wait until a majority of the nodes elects one.");
  for (const { name, view, problem } of nodes) {
    if (!view) {
      add("bad", `Node ${name} is unreachable`, problem ?? "");
      continue;
    }
    const lag = lagOf(name, leader) ?? 0;
    const free = `${bytes(view.disk_free_bytes)} free.`;
    if (view.obstacle) add("bad", `Node ${name} has a problem`, view.obstacle);
    if (view.disk_state === "full") add("bad", `The disk of node ${name} is full`, free);
    if (view.disk_state === "low") add("warning", `Node ${name} is low on disk space`, free);
    if (leader?.nodes.some((node) => node.name === name && !node.connected)) {
      add("bad", `Node ${name} is cut off from the leader`, "Check the network between them.");
    } else if (lag > LAGGING_ENTRIES)
      add("warning", `Node ${name} is behind`, `It lacks ${count(lag)} log entries.`);
    if (view.archive?.state === "degraded")
      add("warning", `The archive of node ${name} is degraded`, view.archive.detail ?? "");
    if (view.memory_warning) add("warning", "The cluster is low on memory", view.memory_warning);
    if (view.clock_warning) add("warning", "The clocks disagree", view.clock_warning);
    if (view.security_warning) add("warning", "No API key is required", view.security_warning);
  }
  const versions = new Set(nodes.flatMap(({ view }) => view?.version ?? []));
  if (versions.size > 1) add("info", "The nodes run different versions", [...versions].join(", "));
  return [...findings.values()];
}
