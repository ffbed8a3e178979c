"""Finds the problems of a node's storage and derived views."""

from __future__ import annotations

from collections.abc import Iterator

from timeball.cluster.archive.interface import Archive
from timeball.cluster.derived import DerivedViews
from timeball.cluster.node_health.monitor import Found
from timeball.cluster.raft.interface import Member


def storage_problems(member: Member, archive: Archive) -> Iterator[Found]:
    """Report a disk that is filling up, and what can no longer be written to it."""
    if member.room == "full":
        yield "disk_full", "critical", "its disk is full, so its journal has stopped: free space"
    elif member.room == "low":
        yield "disk_low", "warning", "it is low on disk space, so it does not lead: free space"
    if error := member.stats.snapshot_error:
        yield "snapshot", "warning", f"its latest snapshot failed, so its journal grows: {error}"
    if (status := archive.status()).state == "degraded":
        yield "archive", "warning", status.detail


def view_problems(views: DerivedViews) -> Iterator[Found]:
    """Report the derived views that have failed recently."""
    if texts := views.problems():
        yield "derived_view", "warning", "; ".join(texts)
