"""Disaster recovery: builds a new cluster from one surviving data directory.

Every member gets a copy of the survivor's data and becomes a founding voter. Writes that the
survivor had not received are lost, even acknowledged ones, so this never happens automatically. All
nodes must be stopped; their directories are locked during the recovery.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path

import msgspec

from timeball.cluster.raft.config import RaftSettings
from timeball.cluster.raft.errors import Misconfigured
from timeball.cluster.raft.interface import StateMachine
from timeball.cluster.raft.members import Members
from timeball.cluster.raft.storage.filesystem import Disk
from timeball.cluster.raft.storage.memory_log import Entry
from timeball.cluster.raft.storage.metadata import VOTER, Metadata, MetadataStore
from timeball.cluster.raft.storage.storage import Storage

_COPIED = ("journal-", "snapshot-")
_PIECE_BYTES = 1024 * 1024


def recover_from_survivor(
    disk: Disk,
    survivor: str,
    directories: Mapping[str, Path],
    cluster_id: str,
    machine: StateMachine,
    settings: RaftSettings,
    new_incarnation: Callable[[], int],
    members: Members | None = None,
) -> int:
    """Fill the other nodes' empty `directories` from the survivor's. Return its last log index.

    If the cluster's members have ever changed, the new cluster has `members`, which must be named
    like `directories`. By default it has the survivor's members, and all of them vote.

    The survivor's directory is changed last. An interrupted recovery can therefore be repeated
    after the other directories are emptied again.

    Raises:
        Misconfigured: Another directory is not empty, or the survivor was not a voter.
        Corrupted: The survivor's files cannot be trusted.
    """
    for name, directory in directories.items():
        if name != survivor:
            _check_empty(disk, name, directory)
    with closing(Storage(disk, directories[survivor], settings)) as storage:
        storage.open(cluster_id, survivor, machine, derived=True)
        before = storage.metadata
        if before.standing != VOTER:
            raise Misconfigured(
                f"cannot recover from node {survivor!r}: it was not a voter, so its log "
                "may be incomplete; choose another node"
            )
        added_index = _replace_members(storage, sorted(directories), members)
        before = storage.metadata
        founders = {name: new_incarnation() for name in directories}

        def member(name: str) -> Metadata:
            return msgspec.structs.replace(
                before, node=name, term=before.term + 1, vote=None,
                incarnation=founders[name], founders=founders, added_index=added_index,
            )  # fmt: skip

        for name in directories:
            if name != survivor:
                _copy(disk, directories[survivor], directories[name])
                MetadataStore(disk, directories[name]).save(member(name))
        MetadataStore(disk, directories[survivor]).save(member(survivor))
        return storage.log.last_index


def _replace_members(storage: Storage, names: list[str], members: Members | None) -> int:
    """Append the new cluster's members, unless they never changed. Return that index, or 0.

    The entry has a term of its own, and every new member gets it, so it is never truncated.
    """
    stored = storage.members_at(storage.log.last_index)
    if stored is None:
        return 0
    members = members or stored
    if members.names != names:
        raise Misconfigured(
            f"the cluster's members are {', '.join(members.names)}, not {', '.join(names)}; "
            "update the configuration file"
        )
    index, term = storage.log.last_index + 1, storage.metadata.term + 1
    nodes = [msgspec.structs.replace(one, votes=True, added_index=index) for one in members.nodes]
    storage.save_vote(term, None)
    storage.append(Entry(Members(tuple(nodes), stored.removed, index).encode(), index, term))
    storage.sync()
    return index


def _check_empty(disk: Disk, name: str, directory: Path) -> None:
    with closing(disk.lock(directory)):
        held = [found for found in disk.names(directory) if found != "lock"]
        if held:
            raise Misconfigured(
                f"the data directory of node {name!r} is not empty ({directory} contains "
                f"{held[0]}); move it away first"
            )


def _copy(disk: Disk, source: Path, target: Path) -> None:
    """Copy log and snapshots, durably."""
    for name in disk.names(source):
        if not name.startswith(_COPIED):
            continue
        with closing(disk.open(source / name)) as old, closing(disk.create(target / name)) as new:
            for offset in range(0, old.size(), _PIECE_BYTES):
                new.append(old.read(offset, _PIECE_BYTES))
            new.sync()
    disk.sync_directory(target)
