"""Builds new data from the damaged data of a node without peers, which stays as it is."""

import random
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from timeball.cluster.archive.commands import RetentionPolicy, Summary
from timeball.cluster.archive.interface import DIRECTORY
from timeball.cluster.backup.damaged_history import DamagedHistory
from timeball.cluster.backup.recover import Recovery
from timeball.cluster.config import Settings
from timeball.cluster.health.member_list import JoinMarker
from timeball.cluster.raft.errors import Misconfigured
from timeball.cluster.raft.storage.filesystem import RealDisk
from timeball.cluster.raft.storage.intact_log import IntactLog
from timeball.cluster.raft.storage.metadata import (
    MAX_INCARNATION,
    ORIGIN,
    VOTER,
    Metadata,
    cluster_id,
)
from timeball.cluster.raft.storage.recovery import apply_entries, write_founder
from timeball.cluster.raft.storage.snapshots import SnapshotPosition
from timeball.cluster.state.machine import StateMachine

REFILL = (
    "while the other nodes are ready, start this one with an empty data directory, and they "
    "refill it"
)
"""The remedy for a damaged member of a cluster."""


class NothingToSave(Exception):
    """The files prove no state. The message names the damage."""


class Saved(NamedTuple):
    """The result of a recovery."""

    damage: str
    is_whole: bool
    """Whether the saved state is the last one that the node had."""
    history: Summary


def has_peers(settings: Settings, name: str) -> bool:
    """Return whether the files outside a node's data say that it is one of several."""
    return len(settings.nodes) > 1 or bool(JoinMarker(settings, name).found())


def save_node(settings: Settings, name: str, recovery: Recovery, new: Path) -> Saved | None:
    """Bring `recovery` to the saved state, and write it to `new`. Return None if all is well.

    Raises NothingToSave, Misconfigured, Halted, ArchiveUnavailable, DiskFull and OSError.
    """
    data = settings.data_dir(name)
    log = IntactLog(data, name)
    identity = _own_cluster_id(settings, name, log)
    with closing(DamagedHistory(data / DIRECTORY, new / DIRECTORY, log.last_index)) as history:
        start = log.snapshot_index
        if settings.archive.enabled and history.index < start:
            start = log.earliest_start()  # older entries restore more of the history
        damage = _find_damage(log, history, identity, start)
        if not damage:
            return None
        log.load(start, recovery.state)
        # The feed records the snapshot's entries as a gap, which the old archive may fill.
        recovery.feed.follow_the_state()
        apply_entries(log.entries_after(start), recovery.state, recovery.on_applied)
        if not recovery.state.applied_index:
            raise NothingToSave(damage)
        index = recovery.fence(log.highest_index)
        summary = Summary()
        archive = settings.archive
        if archive.enabled:
            policy = RetentionPolicy(archive.keep_ms, archive.max_bytes, archive.keep_runs)
            summary = history.save(recovery.feed, policy)
    incarnation = random.SystemRandom().randrange(1, MAX_INCARNATION)
    founder = Metadata(
        identity, name, standing=VOTER, incarnation=incarnation, founders={name: incarnation}
    )
    term = log.metadata.term if log.metadata else 0
    for _ in range(2):  # the second snapshot is the fallback, on a disk that has failed before
        write_founder(
            RealDisk(),
            new,
            recovery.state,
            identity=founder,
            position=SnapshotPosition(index, term + 1),
            members=log.members,
        )
    return Saved(damage, log.is_whole and not history.is_ahead, summary)


def _own_cluster_id(settings: Settings, name: str, log: IntactLog) -> str:
    """Raise Misconfigured unless the data is that of a cluster with only this node."""
    identity = settings.cluster_id or cluster_id(settings.name, [name])
    stored = log.metadata or Metadata(identity, name)
    # `ORIGIN` is stored among the founders, but is the hash of a restored state and no node.
    members = log.members.names if log.members else stored.founders.keys() - {ORIGIN}
    # A member that is recovered by itself would become a second cluster with the same jobs. Its
    # file may list only itself, so the stored members count too.
    if has_peers(settings, name) or len(members) > 1:
        raise Misconfigured(
            f"nothing was changed, because node {name} is a member of a cluster; {REFILL}. If a "
            "majority of the disks is lost, see --survivor"
        )
    return stored.cluster_id


def _find_damage(log: IntactLog, history: DamagedHistory, identity: str, start: int) -> str:
    snapshot = StateMachine()
    damage = log.find_damage(identity, snapshot) or history.damage
    for _ in snapshot.unload():  # the recovery loads its own, and memory may not hold both
        pass
    if damage:
        return damage
    if history.is_ahead:
        return "the journal lacks its last entries, which the archive has seen"
    if max(start, history.index) < snapshot.applied_index:
        return "the archive lacks records that the journal still has"
    return ""
