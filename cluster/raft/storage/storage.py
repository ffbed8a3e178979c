"""A node's data directory as a whole: journal, snapshots, term and vote.

The parts must agree at startup. Any state that a crash can leave is repaired here. Any other
inconsistency is corruption, and the node refuses to start.

Only one thread uses the journal and the metadata at a time. `write`, `write_mark` and the journal's
`prepare` and `roll` may run in the I/O thread; all other access in a running node calls `wait`.
Meanwhile the event loop may append entries and read the indexes, each of which is raised only after
the sync that makes it true.

Each fault has one outcome (decision 0013). A node that *refuses* exits with code 3.

- The last batch of the journal is torn: it is removed with a warning.
- Any other part of the journal is truncated, corrupted or missing: the node refuses.
- The metadata is missing, corrupted or older than the journal, or a file cannot be read at startup:
  the node refuses.
- The newest snapshot is corrupted, missing or unreadable: the previous one and the journal replace
  it. If they do not cover it, the node refuses.
- A leader cannot read the snapshot that a follower needs: it quarantines it and takes another.
- A received snapshot is corrupted or does not fit: it is dropped, and the leader sends it again.
- A snapshot cannot be written: the old one stays, and the write is retried later.
- A sync of the journal, the metadata or the directory fails: the node halts with code 4. The next
  start syncs the directory and writes the journal's end again. The other files get their names
  only once they are synced, so none of them is only in the page cache.
- The lock file is missing: it is created again.
- The directory is empty: the node rejoins, and neither votes nor leads until it has caught up.

The high-water mark of the durable log is written with every term and vote, after a segment's first
batch, periodically (`mark_after_s`), and at shutdown. It is lowered before a conflict is truncated,
and cleared before a snapshot replaces the log.
"""

import logging
from collections.abc import Iterable, Mapping
from pathlib import Path

import msgspec

from timeball.cluster.raft.config import RaftSettings
from timeball.cluster.raft.errors import Corrupted, DiskFull, Halted, Misconfigured, Removed
from timeball.cluster.raft.interface import MemberStatus, StateMachine
from timeball.cluster.raft.members import Members
from timeball.cluster.raft.storage.filesystem import Disk, Lock
from timeball.cluster.raft.storage.journal import Journal, JournalBatch, segment_name
from timeball.cluster.raft.storage.memory_log import Entry, MemoryLog
from timeball.cluster.raft.storage.metadata import BLANK, VOTER, Metadata, MetadataStore
from timeball.cluster.raft.storage.snapshots import Snapshot, SnapshotPosition, SnapshotStore

_logger = logging.getLogger(__name__)
NOTHING = SnapshotPosition(0, 0)
_FORGET_BATCH = 1_000
"""Entries dropped from memory per loop iteration: freeing 50,000 takes many milliseconds."""

_READ_BYTES = 256 * 1024
"""The limit on one journal read, which blocks the event loop."""


class Storage:
    """One data directory, locked while it is open."""

    def __init__(self, disk: Disk, directory: Path, settings: RaftSettings) -> None:
        self._disk = disk
        self.run_in_thread = disk.run_in_thread
        self.writer = disk.writer()
        self._directory = directory
        self._settings = settings
        self._lock: Lock | None = None
        self._metadata_store = MetadataStore(disk, directory)
        self.journal = Journal(disk, directory, settings.segment_bytes, settings.journal_step_bytes)
        self.snapshots = SnapshotStore(disk, directory)
        self.log = MemoryLog(max_bytes=settings.log_memory_bytes)
        self._ahead: list[Entry] = []
        """Entries read ahead from the journal for applying, in reverse order."""
        self.position = NOTHING
        """The last entry that the newest snapshot covers."""
        self._loaded_members: Members | None = None
        """The members in the snapshot that was last loaded or installed."""
        self.metadata = Metadata("", "")
        self.durable_index = 0
        """The last index that may be acknowledged: a restart finds it or detects its loss."""

    def open(
        self, cluster_id: str, node: str, machine: StateMachine, *, derived: bool = False
    ) -> None:
        """Load the directory into the state machine and the log.

        `derived` says that `cluster_id` was derived from the names in the configuration file. The
        stored id then wins if the members have changed.

        Raises Corrupted, Misconfigured or Halted if the node must not start.
        """
        self._lock = self._disk.lock(self._directory)
        self.snapshots.clean()
        self.metadata = self._metadata_store.load(cluster_id, node)
        if self.metadata.removed:
            raise Removed(node)
        if not derived:
            self._check_cluster(cluster_id)
        self.journal.open(self.log, self.metadata.acked_index, self.metadata.truncating_from)
        corruptions = self._load_snapshot(machine)
        self._check_fallback(corruptions)
        self._join_journal_to_snapshot()
        if self.log.base_index < self.metadata.truncating_from <= self.log.last_index:
            self._cut_from(self.metadata.truncating_from)
        self.durable_index = self.journal.durable_index
        # A term is stored before any entry of it. Older metadata may have forgotten a vote.
        if self.log.last_term > self.metadata.term:
            raise Corrupted(self._directory / "metadata", "it is older than the journal")
        if self.members_at(self.log.last_index) is None:
            self._check_cluster(cluster_id)
        # Files are renamed only after every check. Otherwise the next start would not see the
        # damage for which this one was refused.
        for corruption in corruptions:
            _logger.error("%s; using an older snapshot and the journal", corruption)
            self.snapshots.quarantine(corruption.path)

    def _check_cluster(self, cluster_id: str) -> None:
        if self.metadata.cluster_id != cluster_id:
            raise Misconfigured(
                f"{self._directory} belongs to another cluster or another list of members (cluster "
                f"id {self.metadata.cluster_id}); the cluster's name and id must stay as they were,"
                " and members are changed with `timeball cluster add` and `remove`"
            )

    def members_at(self, index: int) -> Members | None:
        """Return the members as of a log index, or None if they had never changed by then."""
        for members in reversed(self.log.changes):
            if members.index <= index:
                return members
        return self._loaded_members

    def _load_snapshot(self, machine: StateMachine) -> list[Corrupted]:
        """Load the newest valid snapshot. Return the errors of any newer, corrupted ones."""
        corruptions: list[Corrupted] = []
        for found in self.snapshots.candidates():
            if isinstance(found, Corrupted):
                corruptions.append(found)
                continue
            try:
                machine.load(found.chunks())
            # A newer release wrote it. It is valid, so it must not be quarantined.
            except NotImplementedError as error:
                raise Halted(f"{found.path} cannot be loaded: {error}") from error
            except ValueError as error:
                corruptions.append(Corrupted(found.path, f"the state machine rejected it: {error}"))
                continue
            finally:
                found.close()
            self.position = found.position
            self._loaded_members = found.members
            break
        return corruptions

    def _check_fallback(self, corruptions: list[Corrupted]) -> None:
        """Raise unless the older snapshot and the journal cover the corrupted snapshot."""
        if not corruptions:
            return
        newest = int(corruptions[0].path.name.rpartition("-")[2])
        covered = not self.journal.empty and self.log.base_index <= self.position.index
        if not covered or self.log.last_index < newest:
            raise corruptions[0]

    def _join_journal_to_snapshot(self) -> None:
        position = self.position
        log = self.log
        if self.journal.empty:
            # A voter has had a journal since its first start, so this one was deleted.
            nothing = position == NOTHING and self.metadata.standing == VOTER
            if nothing or position.index < self.metadata.acked_index:
                raise Corrupted(self._directory / segment_name(1), "the journal is missing")
            self._restart_log_after(position)
        elif log.base_index > position.index:
            raise Corrupted(
                self._directory / segment_name(log.base_index + 1),
                f"the journal begins here, but the snapshot ends at {position.index}",
            )
        elif log.term_at(position.index) != position.term:
            # Either the whole journal is older than an installed snapshot, or its entries after the
            # snapshot's index followed a different entry and were never committed.
            self._restart_log_after(position)
        else:
            # Some covered entries are kept, so that a follower that lags a little needs no
            # snapshot.
            log.forget_to(position.index - self._settings.trailing_entries)

    def _restart_log_after(self, position: SnapshotPosition) -> None:
        self.journal.reset(position.index, position.term)
        self.log.reset(position.index, position.term)
        self.durable_index = position.index

    def free_bytes(self) -> int:
        """Return the free space on this directory's disk."""
        return self._disk.free_bytes(self._directory)

    def wait(self) -> None:
        """Block until the I/O thread is idle.

        Raises the error of its last task, except DiskFull. A failed sync is never retried.
        """
        error = self.writer.wait()
        # Linux calls the pages of a failed sync clean, so a second sync would succeed without them.
        if error is not None and not isinstance(error, DiskFull):
            raise error

    def save_vote(self, term: int, vote: str | None) -> None:
        """Store the term and vote durably. Neither may be sent to a peer before this returns."""
        assert term >= self.metadata.term, "terms never fall"
        if (term, vote) != (self.metadata.term, self.metadata.vote):
            self.wait()
            self._save(msgspec.structs.replace(self.metadata, term=term, vote=vote))

    def identify(self, incarnation: int) -> None:
        """Store the disk's id durably, unless it already has one."""
        # This needs no `wait`: it runs at the start, before the I/O thread has had a task.
        if self.metadata.incarnation == 0:
            self._save(msgspec.structs.replace(self.metadata, incarnation=incarnation))

    def save_status(self, standing: MemberStatus, founders: Mapping[str, int]) -> None:
        """Store the member status durably, with the founders if they are known.

        A disk never becomes blank again, and a voter stays a voter.
        """
        self.wait()
        before = self.metadata
        assert standing != BLANK
        assert before.standing != VOTER or standing == VOTER
        known = dict(founders) or before.founders
        self._save(msgspec.structs.replace(before, standing=standing, founders=known))

    def save_added_index(self, index: int) -> None:
        """Store durably which change added this node."""
        if index != self.metadata.added_index:
            self.wait()
            self._save(msgspec.structs.replace(self.metadata, added_index=index))

    def save_removal(self) -> None:
        """Store durably that this node was removed, so that the directory is never opened again."""
        self.wait()
        self._save(msgspec.structs.replace(self.metadata, removed=True))

    @property
    def unmarked(self) -> bool:
        """Whether `mark` has something to do."""
        return self.metadata.acked_index < self.journal.durable_index

    def mark(self) -> None:
        """Store the log's high-water mark, so that the next start detects a lost tail."""
        self.wait()
        self.write_mark()

    def write_mark(self) -> None:
        """Do the I/O of `mark`. May run in the I/O thread."""
        if self.unmarked:
            self._save(self.metadata)

    def clear_mark(self) -> None:
        """Clear the high-water mark before a snapshot replaces the log. DiskFull changes nothing.

        The journal is then deleted segment by segment, so a crash may leave any first part of it.
        """
        self.wait()
        if self.metadata.acked_index:
            self._replace(msgspec.structs.replace(self.metadata, acked_index=0))

    def probe(self) -> None:
        """Test for disk space by writing. Raises DiskFull if there is none."""
        self.wait()
        self._save(self.metadata)
        self.journal.reserve()

    def _save(self, metadata: Metadata) -> None:
        """Save the metadata with the current high-water mark. DiskFull changes nothing."""
        self._replace(msgspec.structs.replace(metadata, acked_index=self.journal.durable_index))

    def _replace(self, metadata: Metadata) -> None:
        self._metadata_store.save(metadata)
        self.metadata = metadata

    def append(self, entry: Entry) -> None:
        self.log.append(entry)
        self.journal.append(entry)

    @property
    def unsynced(self) -> bool:
        """Whether the log has entries that are not durable yet."""
        return self.durable_index < self.log.last_index

    def sync(self) -> int:
        """Make the appended entries durable, and return the number of bytes written.

        An OSError must halt the node. After DiskFull the durable index is unchanged, and the call
        may be repeated.
        """
        self.wait()
        batch = self.journal.batch()
        self.write(batch)
        self.shed()
        return len(batch.data)

    def shed(self) -> None:
        """Limit the log's memory. An entry that the journal has deleted is then gone."""
        self.log.shed(self.durable_index)
        self._forget_unreadable()

    def _forget_unreadable(self) -> None:
        self.log.forget_to(min(self.journal.first_index - 1, self.log.held_index))

    def write(self, batch: JournalBatch) -> None:
        """Do the I/O of `sync`. May run in the I/O thread."""
        self.journal.write(batch)
        durable = self.journal.durable_index
        metadata = self.metadata
        cut_is_over = 0 < metadata.truncating_from <= durable
        if cut_is_over or metadata.acked_index < self.journal.newest_segment <= durable:
            # So that a missing segment is detected, and a finished truncation is not repeated.
            truncating_from = 0 if cut_is_over else metadata.truncating_from
            self._save(msgspec.structs.replace(metadata, truncating_from=truncating_from))
        # This comes last, because the event loop may acknowledge up to it at any moment.
        self.durable_index = durable

    def entries_from(self, start: int, max_entries: int, max_bytes: int) -> list[Entry]:
        """Return entries from `start` on, within both limits, but at least one if any exists.

        They come from memory or from one bounded journal read, which may raise Corrupted.
        """
        if start > self.log.held_index:
            return self.log.slice(start, max_entries, max_bytes)
        self.wait()
        return self.journal.read(start, max_entries, min(max_bytes, _READ_BYTES))

    def entry(self, index: int) -> Entry:
        """Return the entry to apply next. Raises Halted if the journal cannot return it."""
        log = self.log
        if index > log.held_index:
            return log.get(index)
        if not self._ahead or self._ahead[-1].index != index:
            self.wait()
            try:
                self._ahead = self.journal.read(index, log.held_index - index + 1, _READ_BYTES)
            except Corrupted as corruption:
                raise Halted(str(corruption)) from corruption
            self._ahead.reverse()
        return self._ahead.pop()

    def truncate_from(self, index: int) -> None:
        """Remove the entries from `index` on; DiskFull changes nothing."""
        self.wait()
        # The intent is stored first. The cut leaves a file without its zeros and below the mark,
        # which a start after a crash would otherwise take for corruption.
        if index <= self.journal.durable_index:
            mark = min(self.metadata.acked_index, index - 1)
            truncating_from = min(index, self.metadata.truncating_from or index)
            self._replace(
                msgspec.structs.replace(
                    self.metadata, acked_index=mark, truncating_from=truncating_from
                )
            )
        self._cut_from(index)

    def _cut_from(self, index: int) -> None:
        term_before = self.log.term_at(index - 1)
        assert term_before is not None
        self.log.truncate_from(index)
        self.journal.truncate_from(index, term_before)
        self.durable_index = min(self.durable_index, index - 1)
        self._ahead.clear()  # replacement entries reuse the indexes

    def adopt(self, position: SnapshotPosition, retained: int | None = None) -> list[Path]:
        """Record a new local snapshot at `position`. Return the journal files to delete.

        `forget_some` then drops the covered entries from memory. Entries after `retained` are kept
        for a follower that is catching up.
        """
        assert position.index >= self.position.index
        self.wait()
        self.position = position
        # The previous snapshot is no fallback without an intact journal after it.
        kept = position.index if self.journal.corrupted else self.snapshots.previous_index()
        if retained is not None and not self.journal.corrupted:
            kept = min(kept, retained)
        segments = self.journal.forget_to(kept)
        self._forget_unreadable()
        return segments

    def remove_old(self, segments: Iterable[Path], damaged_before: int = 0) -> None:
        """Delete the files that the newest snapshot has made obsolete; see `drop_old`."""
        self._disk.sync_directory(self._directory)  # that sync may have failed for a snapshot
        for path in segments:
            self._disk.remove(path)
        self.snapshots.drop_old(damaged_before)

    @property
    def compacted_index(self) -> int:
        """No file has an entry up to this index, or the state from before it."""
        return min(self.journal.first_index - 1, self.snapshots.oldest_index())

    def forget_some(self, retained: int | None = None) -> bool:
        """Drop a batch of entries that the snapshot covers. Return whether more remain."""
        log = self.log
        target = self.position.index - self._settings.trailing_entries
        if retained is not None:
            target = min(target, retained)
        log.forget_to(min(target, max(log.base_index, log.held_index) + _FORGET_BATCH))
        return log.base_index < target

    def install(self, snapshot: Snapshot) -> None:
        """Publish a received snapshot and restart the log after it."""
        position = snapshot.position
        assert position.index > self.position.index
        self.clear_mark()
        self.snapshots.incoming_publish(position.index)
        self.position = position
        self._loaded_members = snapshot.members
        self._restart_log_after(position)

    def close(self) -> None:
        self.writer.close()
        self.snapshots.close()
        self.journal.close()
        if self._lock is not None:
            self._lock.close()
            self._lock = None
