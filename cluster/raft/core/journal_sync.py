"""When and how the journal is made durable, without blocking the event loop.

`JournalSync` gives the I/O thread one task at a time: a high-water mark, a new segment, a batch of
entries, or preallocation. A batch starts in the loop iteration after it was requested. By then a
leader has sent its messages and a follower has read everything in its sockets. Entries that arrive
during a sync form the next batch.

`LeaderSyncPolicy` decides when a leader requests a sync. A majority must hold an entry durably, but
the leader need not be part of it (Raft dissertation, §10.2.1). A sync costs CPU time on the busiest
node, so a busy leader syncs only occasionally while its followers keep up, and at once when a
commit waits for one of them. The policy does not affect safety: a leader always counts its own copy
only up to the durable index.

The leader also syncs at once after an idle time, while too few followers are connected and caught
up, before it publishes a snapshot, and when it steps down.

If the disk hangs for a second, the loop blocks too. The node then goes silent, and another becomes
leader.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Protocol

from timeball.cluster.raft.core.context import Local
from timeball.cluster.raft.storage.io_thread import Work


class Host(Local, Protocol):
    """What syncing needs from the engine."""

    fsync_observers: list[Callable[[float], None]]

    def acknowledge_durable(self) -> None: ...


class JournalSync:
    """Schedules the work of the I/O thread."""

    def __init__(self, engine: Host) -> None:
        self._engine = engine
        self._storage = engine.storage
        self._sync_wanted = self._mark_wanted = self._roll_wanted = self._scheduled = False
        self._began_at: float | None = None
        """When the task in flight started."""
        self._took_s = 0.0
        """The duration of the latest task, excluding the hand-off between threads."""
        self.synced_at = float("-inf")
        """When the latest sync finished."""

    @property
    def busy(self) -> bool:
        """Whether a task is scheduled or in flight. `Engine.acknowledge_durable` follows it."""
        return self._scheduled or self._began_at is not None

    @property
    def is_slow(self) -> bool:
        """Whether the task in flight has taken longer than the time between two heartbeats."""
        # A follower acknowledges only after its sync, so meanwhile it must report that it is alive.
        if self._began_at is None:
            return False
        return self._engine.clock() - self._began_at > self._engine.settings.heartbeat_s

    def sync_soon(self) -> None:
        """Request a sync of everything that is appended by the time the I/O thread is free."""
        self._sync_wanted = True
        self._schedule()

    def mark_soon(self) -> None:
        """See `Storage.mark`."""
        if self._storage.unmarked:
            self._mark_wanted = True
            self._schedule()

    def roll_soon(self) -> None:
        """See `Journal.roll`."""
        self._roll_wanted = True
        self._schedule()

    def sync_now(self) -> None:
        """Sync now, blocking the event loop. Raises the same errors as `Storage.sync`."""
        self._storage.wait()
        if self._storage.unsynced:
            began_at = self._engine.clock()
            size = self._storage.sync()
            self._synced(size, self._engine.clock() - began_at)
        self._engine.acknowledge_durable()

    def tick(self, now: float) -> None:
        """Block the event loop once the disk has hung for too long.

        This bounds the unsynced backlog, and lets the other nodes elect a leader that can write.
        """
        timeout_s = self._engine.settings.leader_fallback_s
        if self._began_at is not None and now - self._began_at >= timeout_s:
            self._storage.wait()

    def _schedule(self) -> None:
        if not self.busy:
            self._scheduled = True
            self._engine.loop.call_soon(self._run_scheduled)

    def _run_scheduled(self) -> None:
        self._scheduled = False
        if self._engine.halted is None:
            with self._engine.guard():
                self._begin_next()
                # While `busy` was true, `Engine.commit` has left the applying to this call.
                if not self.busy:
                    self._engine.acknowledge_durable()

    def _begin_next(self) -> None:
        storage = self._storage
        # `sync_now` or a truncation may have left nothing to write. Syncs follow marks and rolls,
        # because under load one is always wanted, and would starve them.
        self._sync_wanted &= storage.unsynced
        if self._mark_wanted:
            self._mark_wanted = False
            self._begin(storage.write_mark)
        elif self._roll_wanted:
            self._roll_wanted = False
            self._begin(storage.journal.roll)
        elif self._sync_wanted:
            self._sync_wanted = False
            batch = storage.journal.batch()
            self._begin(partial(storage.write, batch), len(batch.data))
        elif storage.journal.wants_zeros and not self._engine.space.full:
            self._begin(storage.journal.prepare)

    def _begin(self, work: Work, size: int = 0) -> None:
        """Start a task. `size` is the size of its batch in bytes, or 0."""
        self._began_at = self._engine.clock()
        self._storage.writer.begin(partial(self._time, work), partial(self._ended, size))

    def _time(self, work: Work) -> None:
        began_at = self._engine.clock()
        work()
        self._took_s = self._engine.clock() - began_at

    def _ended(self, size: int, error: Exception | None) -> None:
        self._began_at = None
        engine = self._engine
        storage = self._storage
        if engine.halted is None:
            with engine.guard():
                if error is not None:
                    raise error
                if size:
                    # An entry may leave memory only once it can be read back from the journal.
                    storage.shed()
                    self._synced(size, self._took_s)
                wanted = self._sync_wanted or self._mark_wanted or self._roll_wanted
                if wanted or storage.journal.wants_zeros:
                    self._schedule()
        if engine.halted is None:  # also on a full disk: committed entries must still be applied
            with engine.guard():
                engine.acknowledge_durable()

    def _synced(self, size: int, took_s: float) -> None:
        engine = self._engine
        engine.stats.journal_bytes += size
        self.synced_at = engine.clock()
        for observe in engine.fsync_observers:
            observe(took_s)


class LeaderSyncPolicy:
    """Decides when the leader of one term syncs its own journal."""

    def __init__(self, engine: Local, journal_sync: JournalSync) -> None:
        self._journal_sync = journal_sync
        self._engine = engine
        self._written_at = float("-inf")
        self._synced_at = float("-inf")
        self._unsynced_bytes = 0
        self._fallback_timer: asyncio.TimerHandle | None = None

    def written(self, size: int, *, followers_suffice: bool) -> None:
        """Record an appended entry. `followers_suffice`: the followers alone form a majority."""
        now = self._engine.clock()
        settings = self._engine.settings
        # A leader with CPU time to spare syncs at once, so that the faster follower suffices.
        busy = now - self._written_at < 2 * settings.tick_s
        self._written_at = now
        self._unsynced_bytes += size
        if not (busy and followers_suffice) or self._unsynced_bytes >= settings.sync_every_bytes:
            self.catch_up()

    def tick(self, now: float) -> None:
        """Sync at least every `sync_every_s`."""
        if now - self._synced_at >= self._engine.settings.sync_every_s:
            self.catch_up()

    def due_at(self) -> float:
        """Return when `tick` must sync the entries appended so far."""
        unsynced = self._engine.storage.unsynced
        return self._synced_at + self._engine.settings.sync_every_s if unsynced else float("inf")

    def counted(self, *, decisive: bool) -> None:
        """Record a commit count. `decisive`: the leader's own copy would commit more."""
        if not decisive:
            self._stop_waiting()
        elif self._fallback_timer is None:
            engine = self._engine
            self._fallback_timer = engine.loop.call_later(
                engine.settings.follower_wait_s, self.catch_up
            )

    def catch_up(self) -> None:
        """Request a sync of all appended entries."""
        self._stop_waiting()
        self._synced_at = self._engine.clock()
        self._unsynced_bytes = 0
        if self._engine.storage.unsynced:
            self._journal_sync.sync_soon()

    def _stop_waiting(self) -> None:
        if self._fallback_timer is not None:
            self._fallback_timer.cancel()
            self._fallback_timer = None
