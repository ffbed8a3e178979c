"""Taking snapshots in the background while the node keeps working.

The state machine yields, chunk by chunk, the state as of the snapshot's start. After at most a
millisecond of work, the snapshotter pauses for a multiple of that time. The file is synced often,
in another thread, so that a journal sync never waits behind much snapshot data.

Members take turns without coordination: each takes its snapshots at a different log offset.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import closing
from typing import Any, Protocol

from timeball.cluster.raft.core.context import STOPPED, Local
from timeball.cluster.raft.core.journal_sync import JournalSync
from timeball.cluster.raft.errors import Corrupted, DiskFull, SnapshotInProgress
from timeball.cluster.raft.interface import Dump
from timeball.cluster.raft.members import Members
from timeball.cluster.raft.storage.snapshots import SnapshotFileWriter, SnapshotPosition

_logger = logging.getLogger(__name__)

SYNC_BYTES = 256 * 1024
MIN_PAUSE_S = 0.001
MAX_SLICE_S = 0.001
MAX_SLICE_CHUNKS = 4
CALM_S = 5.0
CALM_SHARE = 0.05
"""Load has ended once applying entries took less than this share of `CALM_S`."""


class Host(Local, Protocol):
    """What the snapshotter needs from the engine."""

    journal_sync: JournalSync
    before_snapshot: Callable[[], Awaitable[None]] | None

    def halt(self, reason: str) -> None: ...


class Snapshotter:
    """Takes the snapshots of one node, one at a time."""

    def __init__(self, engine: Host) -> None:
        self._engine = engine
        self._task: asyncio.Task[None] | None = None
        self._dump: Dump | None = None
        self._position = engine.storage.position
        """The position of the latest snapshot, which may be in progress."""
        self._considered = engine.storage.position.index
        self._not_before = 0
        self._failed = False
        """Whether the last one could not be written."""
        self.grown_bytes = 0
        """Bytes of the entries applied since the last snapshot."""
        self.replay_s = 0.0
        """The time that it took to apply them."""
        self._calm_timer: asyncio.TimerHandle | None = None
        self.changing_files = False
        """True while another thread renames or deletes files. No snapshot is installed then."""
        self._offset = 0
        engine.stats.last_snapshot_index = engine.storage.position.index

    def stagger_among(self, members: Members) -> None:
        """Choose this node's log offset by its position among the members."""
        names = members.names
        own = self._engine.name
        place = names.index(own) if own in names else 0
        self._offset = self._engine.settings.snapshot_entries * place // len(names)

    def consider(self) -> None:
        """Start a snapshot if one is due. Call it after applying entries."""
        engine = self._engine
        settings = self._engine.settings
        index = engine.applied_index
        period = engine.settings.snapshot_entries
        # Fixed points in the log keep the members apart. A count from the latest snapshot would let
        # them drift together, and slow a majority at once.
        passed = (index + self._offset) // period > (self._considered + self._offset) // period
        self._considered = index
        grown = index - engine.storage.position.index
        too_large = self.grown_bytes >= settings.snapshot_bytes and index >= self._not_before
        # A point is skipped soon after a snapshot that was installed, requested or due to size.
        if (passed and grown >= period / 2) or too_large:
            self.begin()
        if self.replay_s >= settings.snapshot_replay_s and self._calm_timer is None:
            self._wait_for_calm()

    def _wait_for_calm(self) -> None:
        self._calm_timer = self._engine.loop.call_later(CALM_S, self._begin_if_calm, self.replay_s)

    def _begin_if_calm(self, replay_before_s: float) -> None:
        """Packed jobs load far faster than the entries that have created them are replayed."""
        engine = self._engine
        self._calm_timer = None
        if self.replay_s < engine.settings.snapshot_replay_s or engine.halted is not None:
            return
        if self._task is not None or self.replay_s - replay_before_s > CALM_S * CALM_SHARE:
            self._wait_for_calm()
        elif engine.applied_index >= self._not_before:
            with engine.guard():
                self.begin()

    def begin(self, again: bool = False) -> None:
        """Start a snapshot of the applied state, unless one exists or is in progress.

        With `again`, it is taken even if one exists, and then becomes the fallback of that one.
        """
        if self._engine.machine.is_unloaded:
            return  # it would be empty; the snapshot that is being installed covers the same
        known = self._engine.applied_index == self._engine.storage.position.index and not again
        if not known and self._task is None and self._engine.halted is None:
            self._run(self._take(*self._dump_now()))

    def ask(self) -> int:
        """Start a snapshot on request, and return the log index that it covers.

        Raises:
            SnapshotInProgress: A snapshot is already being taken.
        """
        if self._task is not None:
            raise SnapshotInProgress(self._position.index)
        self.begin()
        return self._engine.applied_index

    def compact(self, index: int) -> bool:
        """Take the next step of `Member.compact`, and return whether it is done.

        The journal's segment with that entry is closed. Two snapshots beyond its end then replace
        it and the older snapshots, so the newest still has a fallback. The files alone say which
        step is next, so a crash or a failure needs no repair.
        """
        engine = self._engine
        storage = self._engine.storage
        assert index <= engine.applied_index
        if self._task is not None or engine.machine.is_unloaded:
            return False
        if storage.compacted_index >= index:
            return True
        end = storage.journal.segment_end(index)
        if end is None:
            if not engine.space.full:
                engine.journal_sync.roll_soon()
        elif storage.snapshots.previous_index() >= end:
            self._run(self._remove_obsolete(damaged_before=index))
        elif engine.applied_index >= end:
            self.begin(again=True)
        return False

    def recheck_newest(self) -> None:
        """Verify the newest snapshot after a follower rejected it; quarantine it if corrupted."""
        if self._task is None:
            self._run(self._verify_newest())

    def try_again(self) -> None:
        """Retry a failed snapshot, now that disk space is available."""
        if self._failed:
            self.begin()

    def replace_newest(self, corruption: Corrupted) -> None:
        """Quarantine the corrupted newest snapshot and take another."""
        self._engine.storage.snapshots.quarantine(corruption.path)
        self.begin(again=True)

    def abandon(self) -> None:
        """Cancel the snapshot in progress. It ends in a later loop iteration."""
        if self._calm_timer is not None:
            self._calm_timer.cancel()
            self._calm_timer = None
        if self._task is not None:
            self._task.cancel()

    async def ended(self) -> None:
        """Wait until no snapshot is in progress."""
        if self._task is not None:
            await asyncio.wait([self._task])

    def _run(self, work: Coroutine[Any, Any, None]) -> None:
        self._task = self._engine.loop.create_task(work)
        self._task.add_done_callback(self._clean_up)

    def _clean_up(self, _task: asyncio.Task[None]) -> None:
        """Clean up after the task, even if it was cancelled before it started."""
        self._task = None
        self.changing_files = self._engine.stats.snapshot_under_way = False
        if self._dump is not None:
            self._dump.close()
            self._dump = None

    def _dump_now(self) -> tuple[SnapshotPosition, Dump]:
        engine = self._engine
        term = engine.log.term_at(engine.applied_index)
        assert term is not None
        # The dump is opened before the task starts, because more entries may be applied until then.
        self._position = SnapshotPosition(engine.applied_index, term)
        self._dump = dump = engine.machine.dump()
        engine.stats.snapshot_under_way = True
        return self._position, dump

    async def _take(self, position: SnapshotPosition, dump: Dump) -> None:
        engine = self._engine
        stats = self._engine.stats
        began = engine.clock()
        bytes_before = self.grown_bytes
        replay_before_s = self.replay_s
        try:
            size = await self._write(position, dump)
            self._failed = False
            retained = self._retained_index()
            segments = engine.storage.adopt(position, retained)
            # What was applied during the write is not in this snapshot, and counts towards the
            # next.
            self.grown_bytes -= bytes_before
            self.replay_s -= replay_before_s
            stats.snapshots_taken += 1
            stats.snapshot_error = ""
            stats.last_snapshot_bytes = size
            stats.last_snapshot_s = engine.clock() - began
            stats.last_snapshot_index = position.index
            await engine.storage.run_in_thread(lambda: engine.storage.remove_old(segments))
            while engine.storage.forget_some(retained):
                await self._pause()
        # The previous snapshot and the journal still hold everything, so the node need not halt.
        except (OSError, DiskFull) as error:
            self._failed = True
            stats.snapshot_failures += 1
            stats.snapshot_error = str(error)
            wait = max(1, engine.settings.snapshot_entries // 10)
            self._not_before = engine.applied_index + wait
            _logger.error(
                "node %s: snapshot at index %d failed: %s", engine.name, position.index, error
            )
        except Exception as error:
            engine.halt(f"{type(error).__name__}: {error}")
            raise

    def _retained_index(self) -> int | None:
        leadership = self._engine.leadership
        return None if leadership is None else leadership.retained_index()

    async def _remove_obsolete(self, damaged_before: int) -> None:
        """Delete what a follower or a crash has kept the latest snapshot from deleting."""
        engine = self._engine
        storage = self._engine.storage
        engine.cancel_if_halted()
        with engine.guard():
            segments = storage.adopt(storage.position, self._retained_index())
            self.changing_files = True
            try:
                await storage.run_in_thread(lambda: storage.remove_old(segments, damaged_before))
            except OSError as error:
                engine.stats.snapshot_error = str(error)
                _logger.error("node %s: cannot delete an old file: %s", engine.name, error)

    async def _write(self, position: SnapshotPosition, dump: Dump) -> int:
        """Write and publish the snapshot file. Return its size in bytes."""
        engine = self._engine
        snapshots = engine.storage.snapshots
        writing = snapshots.begin(position)
        try:
            await self._fill(writing, dump)
            # After a restart the archive resumes from the entries, which this snapshot will
            # replace.
            if engine.before_snapshot is not None:
                await engine.before_snapshot()
                self._engine.cancel_if_halted()
            self._sync_journal_to(position.index)
            self.changing_files = True
            await engine.storage.run_in_thread(lambda: snapshots.publish(writing))
            self._engine.cancel_if_halted()
            return writing.size
        except BaseException:
            # After a failure the node must not touch its files. The next start deletes this one.
            if engine.halted in (None, STOPPED):
                snapshots.abandon(writing)
            raise
        finally:
            writing.close()

    def _sync_journal_to(self, index: int) -> None:
        """Sync the journal up to `index`, so that it can replace a corrupted snapshot.

        A leader may have applied entries that only its followers hold durably. Raises DiskFull.
        """
        engine = self._engine
        if engine.storage.journal.durable_index < index:
            with engine.guard():
                engine.journal_sync.sync_now()
            self._engine.cancel_if_halted()
        if engine.storage.journal.durable_index < index:
            raise DiskFull("no disk space to sync the journal up to the snapshot")

    async def _fill(self, writing: SnapshotFileWriter, dump: Dump) -> None:
        """Write the chunks of the dump, and pause after each slice of them."""
        engine = self._engine
        writing.open()
        # `engine.members` may have a later change, which can still be truncated.
        members = engine.storage.members_at(writing.position.index)
        if members is not None:
            writing.add(members.encode())
        rests_per_work = 1 / engine.settings.snapshot_share - 1
        paused = 0.0
        while True:
            began = engine.clock()
            # A longer pause allows a longer slice, which keeps the share of loop time constant.
            until = began + min(MAX_SLICE_S, paused / rests_per_work)
            for _ in range(MAX_SLICE_CHUNKS):
                chunk = next(dump, None)
                if chunk is None:
                    writing.seal()
                    return
                if chunk:
                    writing.add(chunk)
                if engine.clock() >= until:
                    break
            ended = engine.clock()
            if writing.unsynced >= SYNC_BYTES:
                await engine.storage.run_in_thread(writing.sync)
            await self._pause((ended - began) * rests_per_work)
            paused = engine.clock() - ended

    async def _pause(self, pause_s: float = 0.0) -> None:
        """Yield to the event loop for at least `pause_s`."""
        await asyncio.sleep(max(MIN_PAUSE_S, pause_s))
        self._engine.cancel_if_halted()

    async def _verify_newest(self) -> None:
        snapshots = self._engine.storage.snapshots
        try:
            newest = snapshots.newest()
            if newest is None:
                return
            with closing(newest):
                for _ in newest.chunks():
                    await self._pause()
        except Corrupted as corruption:
            _logger.error("%s", corruption)
            snapshots.quarantine(corruption.path)
