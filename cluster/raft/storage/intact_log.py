"""Finds the part of a damaged log that checksums still prove.

That is a valid snapshot, or the empty state, and the entries that follow it without a hole. A node
without peers commits every entry that it writes, so each such part ends in a state that it had.
"""

import errno
import re
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

from timeball.cluster.raft.config import RaftSettings
from timeball.cluster.raft.errors import Corrupted, Halted
from timeball.cluster.raft.interface import StateMachine
from timeball.cluster.raft.members import MEMBERS_PREFIX, Members
from timeball.cluster.raft.storage.journal import intact_records, segment_name
from timeball.cluster.raft.storage.memory_log import Entry
from timeball.cluster.raft.storage.metadata import FILE, Metadata, MetadataStore
from timeball.cluster.raft.storage.read_only import ReadOnlyDisk, read_sectors
from timeball.cluster.raft.storage.snapshots import Snapshot, SnapshotStore
from timeball.cluster.raft.storage.storage import Storage

_LOG_FILE = re.compile(r"(journal|snapshot|snapshot-copy)-(\d{20})")


class IntactLog:
    """What can be read of one data directory. Raises OSError and Misconfigured."""

    def __init__(self, directory: Path, node: str) -> None:
        self._disk = ReadOnlyDisk()
        self._directory = directory
        self._node = node
        self._segments: list[int] = []
        """The first index of each journal file, in ascending order."""
        self._snapshots: dict[int, Path] = {}
        """The valid ones, by their index."""
        self.metadata: Metadata | None = None
        self.members: Members | None = None
        """The latest members, if they have ever changed."""
        self.highest_index = 0
        """The log is known to have reached this index."""
        self.last_index = 0
        """The end of the intact part."""
        self._ends_cleanly = False
        self._read_names()
        self._read_metadata()
        self._read_snapshots()
        self._read_journal()

    @property
    def snapshot_index(self) -> int:
        """The index of the newest valid snapshot; 0 if there is none."""
        return max(self._snapshots, default=0)

    @property
    def is_whole(self) -> bool:
        """Whether nothing shows that an entry has followed the intact part."""
        return self._ends_cleanly and self.last_index == self.highest_index

    def find_damage(self, cluster_id: str, machine: StateMachine) -> str:
        """Load the newest snapshot as a node does. Return why it would not start, or ""."""
        try:
            # `open` repairs and quarantines files, but this disk discards all such changes.
            with closing(Storage(self._disk, self._directory, RaftSettings())) as storage:
                storage.open(cluster_id, self._node, machine, derived=True)
        except Corrupted as error:
            return str(error)
        except OSError as error:
            # Only EIO is damage. Another error, such as a missing permission, is no reason to give
            # up data.
            if error.errno != errno.EIO:
                raise
            return f"{error.filename} cannot be read: {error.strerror}"
        return ""

    def earliest_start(self) -> int:
        """Return the oldest snapshot's index, or 0, from which the journal is intact."""
        # An earlier start replays more entries, from which a recovery restores lost history.
        for start in sorted({0, *self._snapshots}):
            if start + sum(1 for _ in self.entries_after(start)) == self.last_index:
                return start
        return self.snapshot_index

    def load(self, start: int, machine: StateMachine) -> None:
        """Load the snapshot with this index, unless it is 0. Raises Halted."""
        if path := self._snapshots.get(start):
            with closing(Snapshot(path, self._disk.open(path))) as snapshot:
                try:
                    machine.load(snapshot.chunks())
                except (NotImplementedError, ValueError) as error:
                    raise Halted(f"{path} cannot be loaded: {error}") from error

    def entries_after(self, index: int) -> Iterator[Entry]:
        """Yield the entries that follow an index without a hole."""
        for entries, _ in self._segments_after(index):
            yield from entries

    def _segments_after(self, index: int) -> Iterator[tuple[list[Entry], bool]]:
        for first_index in self._segments:
            # Entries after a hole may be valid, but would be applied to a state that the node never
            # had.
            if first_index > index + 1:
                return
            raw = b"".join(read_sectors(self._directory / segment_name(first_index)))
            entries, ends_cleanly = intact_records(raw, first_index, index + 1)
            index += len(entries)
            yield entries, ends_cleanly

    def _read_names(self) -> None:
        for name in self._disk.names(self._directory):
            if match := _LOG_FILE.fullmatch(name):
                # A file that this user may not open must not pass for a damaged one.
                self._disk.open(self._directory / name).close()
                index = int(match[2])
                if match[1] == "journal":
                    self._segments.append(index)
                    index -= 1  # it may have no entry yet
                # Even a damaged file's name proves an index. Ids and tokens derive from log
                # indexes, so the recovered log must continue above every one that was used.
                self.highest_index = max(self.highest_index, index)

    def _read_metadata(self) -> None:
        # In a directory without a log, `load` would invent new metadata.
        if (self._directory / FILE).exists():
            with suppress(Corrupted, OSError):  # `find_damage` reports both
                self.metadata = MetadataStore(self._disk, self._directory).load("", self._node)
                self.highest_index = max(self.highest_index, self.metadata.acked_index)

    def _read_snapshots(self) -> None:
        for found in SnapshotStore(self._disk, self._directory).candidates():
            if isinstance(found, Snapshot):
                found.close()
                self._snapshots[found.position.index] = found.path
                # The newest snapshot comes first.
                self.members = self.members or found.members

    def _read_journal(self) -> None:
        self.last_index = self.snapshot_index
        for entries, ends_cleanly in self._segments_after(self.snapshot_index):
            self._ends_cleanly = ends_cleanly
            self.last_index += len(entries)
            for entry in entries:
                if entry.data.startswith(MEMBERS_PREFIX):
                    self.members = Members.decode(entry.data)
        self.highest_index = max(self.highest_index, self.last_index)
