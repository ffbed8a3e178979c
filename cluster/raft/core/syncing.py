"""When a leader makes its own copy of the log durable.

A majority must hold an entry durably, but the leader need not be a part of it (Ongaro, Consensus:
Bridging Theory and Practice, §10.2.1). A sync takes processor time from the busiest node, so
a busy leader leaves the majority to its followers while they keep up, and syncs now and then.
As soon as a commit waits for one of them, it steps in. No rule of safety is here: whenever it
syncs, a leader counts itself only up to what is durable.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from timeball.cluster.raft.core.engine import Engine


class LeaderSyncPolicy:
    """The syncs of one leadership."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._written_at = float("-inf")
        self._synced_at = float("-inf")
        self._unsynced_bytes = 0
        self._fallback_timer: asyncio.TimerHandle | None = None

    def written(self, size: int, *, followers_suffice: bool) -> None:
        """An entry of so many bytes is in the log; `followers_suffice`: a majority keeps up
        without this node."""
        now, settings = self._engine.clock(), self._engine.settings
        busy = now - self._written_at < settings.tick_s
        self._written_at = now
        self._unsynced_bytes += size
        if not (busy and followers_suffice) or self._unsynced_bytes >= settings.sync_every_bytes:
            self.catch_up()

    def tick(self, now: float) -> None:
        """Nothing is left to the followers alone for long."""
        if now - self._synced_at >= self._engine.settings.sync_every_s:
            self.catch_up()

    def counted(self, *, decisive: bool) -> None:
        """Copies were counted; `decisive`: with that of this node more would be committed."""
        if not decisive:
            self._stop_waiting()
        elif self._fallback_timer is None:
            engine = self._engine
            self._fallback_timer = engine.call_later(engine.settings.sync_patience_s, self.catch_up)

    def catch_up(self) -> None:
        """Have all that is written durable soon."""
        self._stop_waiting()
        self._synced_at, self._unsynced_bytes = self._engine.clock(), 0
        if self._engine.storage.unsynced:
            self._engine.journal_sync.sync_soon()

    def _stop_waiting(self) -> None:
        if self._fallback_timer is not None:
            self._fallback_timer.cancel()
            self._fallback_timer = None
