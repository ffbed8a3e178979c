"""Turns a backup into the data directory of one node of a new cluster.

The result depends only on the backup and the generation, so every node computes the same state on
its own machine. The node stays blank: it bootstraps a cluster only with nodes that hold that state.

The hash of that state, the *origin*, is stored as one more entry among the founders, so that no
message or file format changes. The handshake rejects peers of another origin. An empty node can
still join once the cluster has formed, and learns the origin with the founders. A node that is
restored late rejoins like a replaced disk.
"""

import hashlib
import re
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

from timeball.client.messages.backup import BackupDecoder, BackupInfo
from timeball.cluster.backup.source import READ_BYTES, Readable
from timeball.cluster.raft.errors import Misconfigured
from timeball.cluster.raft.storage.filesystem import Disk
from timeball.cluster.raft.storage.metadata import ORIGIN, Metadata, MetadataStore
from timeball.cluster.raft.storage.snapshots import SnapshotPosition, SnapshotStore
from timeball.cluster.runtime.data_lock import holds_no_data
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.attempts import Outcome
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.schema.audit import DEFAULT_RETENTION, RESTORE, AuditNote
from timeball.cluster.state.schema.bounds import MAX_TIME_MS
from timeball.cluster.state.schema.feature_levels import AUDIT_LOG
from timeball.cluster.state.schema.operations import (
    NUMBERED_PER_ENTRY,
    AnyOperation,
    Audited,
    Release,
    StopBulk,
    encode_entry,
)

INDEX_GAP = 2**34
"""How many log indexes a restore skips. Job ids and fencing tokens derive from the index, so they
exceed those of an old cluster that wrote fewer entries than this after the backup."""
MAX_LOG_INDEX = 2**53 // NUMBERED_PER_ENTRY
"""Beyond this index, ids and tokens would not be exact in JSON clients."""

_TERM = 1
_HARMLESS_FILES = frozenset({"lost+found", "writing.tmp"})
"""What a new volume, or an interrupted restore, may leave in an otherwise empty directory."""


class BadBackup(Exception):
    """The backup cannot be restored. The message continues "cannot restore FILE: "."""


def load_backup(
    file: Readable,
    progress: Callable[[int], None] = lambda _bytes: None,
    on_frame: Callable[[bytes, bytes], None] = lambda *_: None,
) -> tuple[BackupInfo, StateMachine]:
    """Verify a backup and load it into memory. `progress` receives the size of each read.

    Raises BadBackup if the file is damaged or truncated, or needs a newer release.
    """
    decoder = BackupDecoder(on_frame)
    state = StateMachine()
    loading = state.loading()
    invalid: Exception | None = None
    try:
        while data := file.read(READ_BYTES):
            for chunk in decoder.feed(data):
                # Read on after an invalid chunk: the checksum says whether damage is the cause.
                invalid = invalid or _try(loading.add, chunk)
            progress(len(data))
        info = decoder.finish()
        if invalid is not None:
            raise BadBackup(str(invalid)) from invalid
        for _ in loading.finish():
            pass
    except ValueError as error:
        raise BadBackup(str(error)) from error
    return info, state


def _try(add: Callable[[bytes], None], chunk: bytes) -> Exception | None:
    try:
        add(chunk)
    except Exception as error:  # noqa: BLE001 — the chunk is not verified yet; reported above
        return error
    return None


def fence_old_cluster(state: StateMachine, generation: int) -> int:
    """Skip ahead in the log and void the old cluster's tokens. Return how many were voided.

    It also stops the running bulk actions, and adds an audit entry.
    Raises BadBackup if the log index would leave too little room below `MAX_LOG_INDEX`.
    """
    index = state.applied_index + generation * INDEX_GAP
    if index + INDEX_GAP > MAX_LOG_INDEX:
        raise BadBackup(
            f"with generation {generation}, job ids and fencing tokens would come too close to "
            "2**53, the largest exact integer in JSON clients"
        )
    release = release_all(state)
    # The backup may be restored in order to undo one of them.
    stops = [StopBulk(one, "stopped by a restore") for one in state.bulk_actions.running]
    changes: list[AnyOperation] = [release, *stops]
    if state.level >= AUDIT_LOG:
        retention = state.audit.retention if state.audit.size else DEFAULT_RETENTION
        note = AuditNote(retention, detail=f"index={state.applied_index} generation={generation}")
        changes.append(Audited("", RESTORE, note=note))
    # The entry has the backup's log time and no clock's, so that all nodes get the same state.
    applied = state.apply(index, encode_entry(state.log_time_ms, changes))
    if applied.halt is not None:
        raise BadBackup(applied.halt)
    return len(release.holds)


def generation_after(names: list[str], state: StateMachine) -> int:
    """Return the lowest generation of a backup whose ids exceed those of a data directory.

    The names of its files have log indexes, which are exact enough beside `INDEX_GAP`.
    """
    matches = (re.fullmatch(r"(?:journal|snapshot)-(\d+)", name) for name in names)
    index = max((int(match[1]) for match in matches if match), default=0)
    return round((index - state.applied_index) / INDEX_GAP) + 1


def release_all(state: StateMachine) -> Release:
    """Return the operation after which no token of the old cluster is accepted."""
    return Release([(one.job.id, one.nominal_ms, one.token) for one in _accepting_reports(state)])


def _accepting_reports(state: StateMachine) -> Iterator[Execution]:
    """Yield the executions of workers, and those whose expired lease still allows a late report."""
    # The run of a scheduled workflow counts as leased, but no worker has its token.
    yield from (one for one in state.leased.values() if one.job.options.workflow is None)
    for _, executions in state.pending.upto(MAX_TIME_MS):
        for one in executions:
            if one.token and one.latest.outcome in (Outcome.LEASE_EXPIRED, Outcome.TIMED_OUT):
                yield one


def data_files(disk: Disk, directory: Path) -> list[str]:
    """Return the names of the files that hold data. A missing directory has none."""
    try:
        names = disk.names(directory)
    except FileNotFoundError:
        return []
    except NotADirectoryError:
        if not directory.is_file():
            raise
        return [directory.name]
    return [name for name in names if not (name in _HARMLESS_FILES or holds_no_data(name))]


def require_empty(
    disk: Disk, directory: Path, remedy: str = "stop the node and move the directory away first"
) -> None:
    """Raise Misconfigured if a data directory holds anything."""
    if found := data_files(disk, directory):
        raise Misconfigured(
            f"the data directory {directory} is not empty (it contains {found[0]}); {remedy}"
        )


def write_data_directory(
    disk: Disk, directory: Path, state: StateMachine, cluster_id: str, node: str
) -> int:
    """Store the state as a new node's snapshot. Return the origin, a hash of that state.

    The metadata is written last. A node refuses to start from a snapshot without it.

    Raises:
        Misconfigured: The directory is not empty, or a node is running in it.
        OSError, DiskFull: A file could not be written.
    """
    with closing(disk.lock(directory)):
        require_empty(disk, directory)
        origin = _write_snapshot(SnapshotStore(disk, directory), state)
        # The node is no voter yet. Restoring one node of a running cluster would otherwise create a
        # voter that has forgotten its votes.
        metadata = Metadata(cluster_id, node, term=_TERM, founders={ORIGIN: origin})
        MetadataStore(disk, directory).save(metadata)
    return origin


def _write_snapshot(snapshots: SnapshotStore, state: StateMachine) -> int:
    digest = hashlib.sha256()

    def hashed() -> Iterator[bytes]:
        for chunk in state.dump():
            digest.update(chunk)
            yield chunk

    snapshots.write(SnapshotPosition(state.applied_index, _TERM), hashed())
    return int.from_bytes(digest.digest()[:6], "big")
