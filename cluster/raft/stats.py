"""Counters of one Raft member, read by the metrics."""

from __future__ import annotations

import msgspec


class Stats(msgspec.Struct):
    """Counters only increase. A `last_` field describes the latest event, and is 0 before it."""

    elections: int = 0
    """Elections in which this node was a candidate."""
    leaderships: int = 0
    entries_applied: int = 0
    read_rounds: int = 0
    """ReadIndex rounds that this node started as leader."""
    journal_bytes: int = 0
    snapshots_taken: int = 0
    snapshots_installed: int = 0
    snapshot_failures: int = 0
    snapshot_error: str = ""
    """Why the latest snapshot failed; empty if it did not."""
    last_snapshot_bytes: int = 0
    last_snapshot_s: float = 0.0
    """From its start until it was durable."""
    last_snapshot_index: int = 0
    """The log index of the newest snapshot: taken, installed or loaded at startup."""
    snapshot_under_way: bool = False
