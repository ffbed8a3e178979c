"""Decides from a node's view of the cluster whether the cluster is degraded, and why."""

from timeball.client.messages import ClusterView, JoinProgress, JoinStage, QueueDetails

EXIT_DEGRADED = 3
"""Distinct from 1 (no node responded) and 2 (invalid usage)."""
_STAGES: dict[JoinStage, str] = {
    "connecting": "waiting for its first contact",
    "snapshot": "receiving the state",
    "log": "receiving the log",
    "history": "receiving the history",
    "upgrade": "waiting for an upgrade to the cluster's release",
}


def progress_text(progress: JoinProgress | None) -> str | None:
    """Describe how far a node without a vote has caught up."""
    if progress is None:
        return None
    if progress.obstacle:
        return f"held back: {progress.obstacle}"
    stage = _STAGES.get(progress.stage, progress.stage)
    return stage if progress.percent is None else f"{stage}: {progress.percent} %"


def problems(view: ClusterView) -> list[str]:
    """Return one sentence for each reason why the cluster is degraded; none if it is healthy."""
    found: list[str] = []
    if view.leader is None:
        found.append(f"there is no leader that node {view.node} can reach, so it serves no jobs")
    # A joining node does not count towards the quorum until it votes.
    voters = [node for node in view.nodes if node.votes]
    reachable = sum(node.connected for node in voters)
    needed = len(voters) // 2 + 1
    if reachable < needed:
        found.append(
            f"there is no quorum: node {view.node} reaches {reachable} of {len(voters)} "
            f"nodes, including itself, and {needed} are needed"
        )
    for node in view.nodes:
        if not node.connected:
            found.append(f"node {node.name} is unreachable from node {view.node}")
        elif node.uses_old_addresses:
            found.append(
                f"node {node.name} still uses its old addresses instead of {node.raft} and "
                f"{node.http_url}; restart it with the current configuration file"
            )
        elif node.standing in ("blank", "joining"):
            found.append(f"node {node.name} is not a voter yet (status: {node.standing})")
        elif not node.votes:
            is_held = any((p.node, p.kind) == (node.name, "http_address") for p in view.problems)
            why = "its HTTP address does not work" if is_held else "it is catching up"
            found.append(f"node {node.name} is not a voter yet ({why})")
    # The loop above has already reported a moved node, with the remedy for its address.
    moved = {(node.name, "http_address") for node in view.nodes if node.uses_old_addresses}
    found += [
        f"node {problem.node}: {problem.text}"
        for problem in view.problems
        if problem.severity == "critical" and (problem.node, problem.kind) not in moved
    ]
    found += filter(None, (view.obstacle, view.clock_warning, view.memory_problem))
    return found


def queue_state(queue: QueueDetails) -> str:
    """Return a queue's state, which is "active" only if nothing stops its executions."""
    states = [] if queue.state == "active" else [str(queue.state)]
    if queue.cluster_paused:
        states.append("cluster paused")
    if queue.wait_reason is not None and queue.wait_reason.stuck:
        states.append("stuck")
    return ", ".join(states) or "active"
