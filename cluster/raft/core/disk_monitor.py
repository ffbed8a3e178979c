"""Monitors free disk space, and reacts when it runs low.

A leader hands over to a follower that has space and is fully caught up. Until there is one, it
stays for as long as the followers make progress, because a new leader would begin a snapshot's
transfer again. Writes that failed on a full disk are retried once there is space again, so no
restart is needed.
"""

import logging
from typing import Protocol

from timeball.cluster.raft.core.context import Networked
from timeball.cluster.raft.core.journal_sync import JournalSync
from timeball.cluster.raft.core.snapshotter import Snapshotter
from timeball.cluster.raft.errors import DiskFull
from timeball.cluster.raft.interface import DiskState
from timeball.cluster.raft.storage.disk_space import DiskSpace

_logger = logging.getLogger(__name__)

_ELECTED_LOW_TIMEOUTS = 3
"""A leader that was elected while low waits this many transfer timeouts for progress, not one.

It was elected to pass on its log, and a successor with a slow disk must first store the new term.
"""


class Host(Networked, Protocol):
    """What the disk monitor needs from the engine."""

    journal_sync: JournalSync
    snapshotter: Snapshotter

    def tick(self) -> None: ...


class DiskMonitor:
    """Checks free disk space and schedules the high-water mark."""

    def __init__(self, engine: Host) -> None:
        self._engine = engine
        self._lead_until: float | None = None
        self._was_elected_low = False
        """On a leader: whether it has been low on space since before its election."""
        self._replicated = (0, 0)
        """The entries and snapshot bytes that all followers had when `_lead_until` was set."""
        self._marked_at = float("-inf")
        self.space = DiskSpace(engine.settings)
        self.yields_until = float("-inf")
        """While it is low on space, this node does not run for election before this time."""

    def lost_leadership(self) -> None:
        self._lead_until = None

    def tick(self, now: float) -> None:
        engine = self._engine
        space = self.space
        before = self.space.room
        if space.due(now):
            space.found(engine.storage.free_bytes())
            if space.refused:
                self._probe()
            self._log_change(before)
        if space.low and engine.leadership is not None:
            self._hand_over_leadership(now)
        else:
            self._was_elected_low = space.low
        # The mark is a write of the metadata file, which needs space.
        if not space.full:
            self._mark(now)

    def _mark(self, now: float) -> None:
        """Store the high-water mark when the log is idle, and periodically when it is not."""
        settings = self._engine.settings
        # The mark lets a restart tell lost entries from a torn last batch. It takes syncs of its
        # own in the journal's thread, so a busy node does not write one for each batch.
        rests = now - self._engine.journal_sync.synced_at >= settings.mark_after_s
        if rests or now - self._marked_at >= settings.mark_every_s:
            self._engine.journal_sync.mark_soon()
            self._marked_at = now

    def on_disk_full(self, error: DiskFull) -> None:
        """Record that a write failed on a full disk and changed nothing."""
        before = self.space.room
        self.space.write_failed()
        if before != "full":
            _logger.error("node %s: %s", self._engine.name, error)
            self._engine.loop.call_later(self._engine.settings.tick_s, self._tick_if_leading)
        self._log_change(before)

    def _tick_if_leading(self) -> None:
        """Step down without waiting for the next regular tick, which may be a heartbeat away."""
        if self._engine.leadership is not None:
            self._engine.tick()

    def _probe(self) -> None:
        """Try a write. After a failed write, only a successful one ends the `full` state."""
        # Free space may be reported although a quota keeps this process from using it.
        try:
            self._engine.storage.probe()
        except DiskFull as error:
            _logger.debug("node %s: the disk is still full: %s", self._engine.name, error)
        else:
            self.space.write_succeeded()

    def _log_change(self, before: DiskState) -> None:
        engine = self._engine
        space = self.space
        if space.room == before:
            return
        _logger.log(
            logging.INFO if space.room == "plenty" else logging.WARNING,
            "node %s: disk space is now %s (%d bytes free)",
            engine.name,
            space.room,
            space.free_bytes,
        )
        if before == "full":
            engine.journal_sync.sync_soon()  # entries that could not be written
        if space.room == "plenty":
            engine.snapshotter.try_again()

    def _hand_over_leadership(self, now: float) -> None:
        engine = self._engine
        assert engine.leadership is not None
        followers = [engine.leadership.progress(peer) for peer in engine.others]
        replicated = (
            sum(follower.match for follower in followers),
            sum(follower.snapshot_acked for follower in followers),
        )
        # Until a majority has this log, a successor that fails would leave no other to lead.
        may_leave = engine.commit_index == engine.last_index and not self.space.full
        has_successor = may_leave and engine.leadership.hand_over()
        if self._lead_until is None or (not has_successor and replicated > self._replicated):
            self._replicated = replicated
            timeouts = _ELECTED_LOW_TIMEOUTS if self._was_elected_low else 1
            self._lead_until = now + timeouts * engine.settings.transfer_timeout_s
        # A low leader refuses all writes, so it leaves even without a successor. A full one cannot
        # even store its own entries.
        if self.space.full or now >= self._lead_until:
            # Loading a snapshot shows no progress, and afterwards that node needs a leader again.
            is_loading = any(follower.has_space and follower.catching_up for follower in followers)
            if self._was_elected_low and not is_loading:
                self._yield_to_other_low_nodes(now)
            engine.step_down(engine.term)

    def _yield_to_other_low_nodes(self, now: float) -> None:
        """Pause after a term that found no successor, since another low node may reach one.

        This node would win again if it is faster, and so might each node of a minority in turn.
        So the pause has room for all of their terms, and as much again for the elections.
        """
        engine = self._engine
        term_s = _ELECTED_LOW_TIMEOUTS * engine.settings.transfer_timeout_s
        minority = (len(engine.members.voters) - 1) // 2
        self.yields_until = now + minority * 2 * term_s
