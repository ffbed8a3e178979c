"""Keeps the removal of a node from losing history.

The archive is not replicated: each node derives its own, and copies what it lacks from its peers.
So a node may leave only while a voter that stays has everything that it has.
"""

from __future__ import annotations

from timeball.client.errors import Conflict
from timeball.client.messages import ArchiveView, ClusterView
from timeball.cluster.api.call import Call
from timeball.cluster.api.endpoints.cluster import node_statuses

MAX_LAG = 1_000
"""A node that lacks more entries may get a snapshot instead, and then needs its peers' archives."""


async def require_history_elsewhere(call: Call, name: str) -> tuple[str, ...]:
    """Raise Conflict if removing node `name` may lose history. Return warnings for the caller."""
    services = call.services
    replica, own = services.replica, services.archive.status()
    staying = [voter for voter in replica.members.voters if voter != name]
    if name not in replica.members.voters or not staying:
        return ()  # a non-voter has only copies, and consensus keeps the last voter
    if services.me.name in staying and own.state == "complete" and not own.complete_since_ms:
        return ()
    current_index = replica.commit_index - MAX_LAG
    views = {each.name: each.view for each in (await node_statuses(call)).nodes}
    leaving = None if (view := views.get(name)) is None else view.archive
    if leaving is not None and leaving.state == "off":
        return ()
    lacks = {voter: _lack(views.get(voter), leaving, current_index) for voter in staying}
    if all(lacks.values()) and (leaving is not None or set(lacks.values()) != {_OFF}):
        reasons = "; ".join(f"node {voter} {lack}" for voter, lack in lacks.items())
        start = "" if leaving is not None else f"start node {name} and "
        raise Conflict(
            f"node {name} may have history that no other voter has: {reasons}. To keep it, {start}"
            "wait until another node's archive is complete; to give it up, remove the node with "
            "--lose-history (lose_history=true)"
        )
    if leaving is None and not any(_is_whole(views.get(voter)) for voter in staying):
        return (
            f"node {name} did not respond, and its archive may have history that the other nodes "
            "lack: keep its data directory if you need that",
        )
    return ()


_OFF = "keeps no archive"


def _lack(view: ClusterView | None, leaving: ArchiveView | None, current_index: int) -> str:
    """Say why a node cannot stand in for the archive that is leaving; empty if it can."""
    if view is None or view.archive is None:
        return "does not respond"
    archive = view.archive
    if archive.state != "complete":
        return _OFF if archive.state == "off" else f"has an archive that is {archive.state}"
    if view.applied_index < current_index:
        return "is far behind"
    if leaving is None or leaving.oldest_at is None or archive.complete_since_at is None:
        return ""
    # These timestamps have one format, so they compare as text.
    has_all_from = max(leaving.oldest_at, leaving.complete_since_at or "")
    if has_all_from < archive.complete_since_at:
        return f"lacks some of what finished before {archive.complete_since_at}"
    return ""


def _is_whole(view: ClusterView | None) -> bool:
    archive = None if view is None else view.archive
    return archive is not None and archive.state == "complete" and not archive.complete_since_at
