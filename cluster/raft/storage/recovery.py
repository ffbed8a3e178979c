"""Disaster recovery: builds a new cluster from one surviving data directory.

Every member gets a snapshot of the survivor's whole log, and becomes a founding voter. Writes that
the survivor had not received are lost, even acknowledged ones, so this never happens automatically.
All nodes must be stopped; their directories are locked during the recovery.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from itertools import chain
from pathlib import Path

from msgspec.structs import replace

from timeball.cluster.raft.config import RaftSettings
from timeball.cluster.raft.errors import Halted, Misconfigured
from timeball.cluster.raft.interface import StateMachine
from timeball.cluster.raft.members import MEMBERS_PREFIX, Members
from timeball.cluster.raft.observer import Applied
from timeball.cluster.raft.storage.filesystem import Disk
from timeball.cluster.raft.storage.memory_log import Entry
from timeball.cluster.raft.storage.metadata import VOTER, Metadata, MetadataStore
from timeball.cluster.raft.storage.snapshots import SnapshotPosition, SnapshotStore
from timeball.cluster.raft.storage.storage import Storage
from timeball.cluster.runtime.data_lock import holds_no_data


def recover_from_survivor(
    disk: Disk,
    survivor: str,
    directories: Mapping[str, Path],
    cluster_id: str,
    machine: StateMachine,
    settings: RaftSettings,
    new_incarnation: Callable[[], int],
    members: Members | None = None,
    *,
    on_applied: Callable[[int, Applied], None] = lambda _index, _applied: None,
    fence: Callable[[int], int] = lambda last_index: last_index + 1,
) -> int:
    """Fill the other nodes' empty `directories` from the survivor's. Return its last log index.

    `machine` applies the survivor's log, and `on_applied` gets each result. Then `fence` gets the
    last log index, may change `machine`, and returns the higher index of the new cluster's start.

    If the cluster's members have ever changed, the new cluster has `members`, which must be named
    like `directories`. By default it has the survivor's members, and all of them vote.

    The survivor's directory is changed last. An interrupted recovery can therefore be repeated
    after the other directories are emptied again.

    Raises:
        Misconfigured: Another directory is not empty, or the survivor was not a voter.
        Corrupted: The survivor's files cannot be trusted.
        Halted: The survivor's log cannot be applied.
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
        last_index = storage.log.last_index
        members = _new_members(storage.members_at(last_index), sorted(directories), members)
        indexes = range(storage.position.index + 1, last_index + 1)
        apply_entries(map(storage.entry, indexes), machine, on_applied)
        # Ids and fencing tokens derive from log indexes, and lost entries may have used some. The
        # fence starts the new log beyond them.
        position = SnapshotPosition(fence(last_index), before.term + 1)
        # New disk ids give a new founding id, so a node with the old data cannot connect.
        founders = {name: new_incarnation() for name in directories}
        for name in sorted(directories, key=lambda name: name == survivor):
            identity = replace(
                before, node=name, incarnation=founders[name], founders=founders,
            )  # fmt: skip
            write_founder(
                disk,
                directories[name],
                machine,
                identity=identity,
                position=position,
                members=members,
            )
        return last_index


def write_founder(
    disk: Disk,
    directory: Path,
    machine: StateMachine,
    *,
    identity: Metadata,
    position: SnapshotPosition,
    members: Members | None,
) -> None:
    """Write the metadata and the snapshot of a voter of the new cluster."""
    head = []
    added_index = 0
    if members is not None:
        added_index = position.index
        # Every member gets the whole state, so none has to catch up. The new `added_index` lies
        # after all removals, which therefore do not apply to these disks.
        nodes = [replace(one, votes=True, added_index=added_index) for one in members.nodes]
        head = [Members(tuple(nodes), members.removed, added_index).encode()]
    metadata = replace(
        identity,
        term=position.term,
        vote=None,
        acked_index=0,  # see `Storage.clear_mark`
        added_index=added_index,
    )
    # A snapshot of a later term than the metadata's would count as corruption.
    MetadataStore(disk, directory).save(metadata)
    with closing(machine.dump()) as dump:
        SnapshotStore(disk, directory).write(position, chain(head, dump))


def _new_members(stored: Members | None, names: list[str], given: Members | None) -> Members | None:
    """Return the new cluster's members, or None if the members have never changed."""
    if stored is None:
        return None
    members = given or stored
    if members.names != names:
        raise Misconfigured(
            f"the cluster's members are {', '.join(members.names)}, not {', '.join(names)}; "
            "update the configuration file"
        )
    # The file has no removals, and a removed node's certificate must stay refused.
    return Members(members.nodes, stored.removed, stored.index)


def apply_entries(
    entries: Iterable[Entry], machine: StateMachine, on_applied: Callable[[int, Applied], None]
) -> None:
    """Apply the entries after a snapshot, as the survivor would commit them if it led."""
    for entry in entries:
        index = entry.index
        data = entry.data
        if data and not data.startswith(MEMBERS_PREFIX):
            applied = machine.apply(index, data)
            if applied.halt is not None:
                raise Halted(f"log entry {index} cannot be applied: {applied.halt}")
            on_applied(index, applied)


def _check_empty(disk: Disk, name: str, directory: Path) -> None:
    # The lock fails if the node still runs. Its own files are among those that hold no data.
    with closing(disk.lock(directory)):
        held = [found for found in disk.names(directory) if not holds_no_data(found)]
        if held:
            raise Misconfigured(
                f"the data directory of node {name!r} is not empty ({directory} contains "
                f"{held[0]}); move it away first"
            )
