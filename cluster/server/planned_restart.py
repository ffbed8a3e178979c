"""Keeps the running jobs of a cluster's only node alive while that node is restarted.

A worker interrupts a job whose lease it could not extend, because another worker may then get the
job. So before the only node stops, it grants no more claims, and answers one more heartbeat of each
lease with an extension that outlasts a restart. Its next process must not end those leases sooner,
so the extension is stored in the data directory:

    before any heartbeat gets it    for all leases, in case the node dies now
    after the last one              for those that got it, so a dead worker's leases end as usual

A worker that is stopping too, as at a reboot, will be gone after the restart. So the node waits for
its reports, and then renews the extension for the others.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import msgspec

from timeball.cluster.dispatch.dispatcher import Dispatcher
from timeball.cluster.raft.storage.filesystem import Disk
from timeball.cluster.runtime.timers import Timers

_log = logging.getLogger(__name__)

EXTENSION_MS = 25_000
"""From the request to stop: the wait for heartbeats, 15 s of downtime, and the workers' retries."""
HEARTBEAT_WAIT_MS = 4_000
"""A worker with the default lease sends a heartbeat every 3.3 s."""
NOTICE_MS = 1_000
"""How long a worker that was signalled with the node may take to say that it is stopping."""
DRAIN_WAIT_MS = 32_000
"""A worker's default drain time, and the time to release what it then interrupts."""
_NEVER_MS = 1 << 61
_POLL_S = 0.1
_FILE = "lease-extension"


class _Stored(msgspec.Struct):
    """A `RestartExtension`, with its end on the wall clock."""

    until_ms: int
    tokens: set[int] | None


class PlannedRestart:
    """Offers the dispatcher's `RestartExtension`, and carries it to the node's next process."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        disk: Disk,
        directory: Path,
        wall_clock_ms: Callable[[], int],
        timers: Timers,
    ) -> None:
        self._dispatcher = dispatcher
        self._extension = dispatcher.restart_extension
        self._disk = disk
        self._path = directory / _FILE
        self._wall_clock_ms = wall_clock_ms
        self._now_ms = timers.monotonic_ms

    def load(self) -> None:
        """Honour the extension of an earlier process. Call it before dispatch starts."""
        try:
            with closing(self._disk.open(self._path)) as file:
                stored = msgspec.msgpack.decode(file.read(0, file.size()), type=_Stored)
        except FileNotFoundError:
            return
        except (OSError, msgspec.DecodeError) as error:
            _log.warning("cannot read %s, so all leases are extended: %s", self._path, error)
            # A worker may rely on an extension. A lease that ends late is safer than a job that
            # runs twice.
            stored = _Stored(self._wall_clock_ms() + EXTENSION_MS, None)
        # The limit keeps a wall clock that was set back from prolonging the leases.
        left_ms = min(stored.until_ms - self._wall_clock_ms(), EXTENSION_MS)
        if left_ms > 0:
            self._extension.until_ms = self._now_ms() + left_ms + 2  # both clocks round down
            self._extension.tokens = stored.tokens

    async def prepare(self) -> None:
        """End the claims, and wait until no running job would suffer from a restart."""
        dispatcher = self._dispatcher
        began_ms = self._now_ms()
        # A lease that is granted later might miss the extension.
        dispatcher.end_claims()
        await self.extend_leases()
        # The node waits while there is any lease, whose worker may yet say that it is stopping.
        await self._wait_while(
            lambda: dispatcher.has_lease_ending_before(_NEVER_MS), began_ms + NOTICE_MS
        )
        if dispatcher.has_lease_of_stopping_worker():
            _log.info("waiting for the jobs of workers that are stopping too")
            await self._wait_while(
                dispatcher.has_lease_of_stopping_worker, began_ms + DRAIN_WAIT_MS
            )
            await self.extend_leases()

    async def extend_leases(self) -> None:
        """Wait until the workers have the extension or seem to be gone."""
        dispatcher = self._dispatcher
        extension = self._extension
        now_ms = self._now_ms()
        until_ms = now_ms + EXTENSION_MS
        if not dispatcher.has_lease_ending_before(until_ms) or not self._save(until_ms, None):
            return
        _log.info("extending the leases of running jobs, for a restart")
        if extension.until_ms <= now_ms:  # else the tokens of an earlier one still count
            extension.tokens = set()
        extension.until_ms = until_ms
        extension.is_offered = True
        await self._wait_while(
            lambda: dispatcher.has_lease_ending_before(until_ms), now_ms + HEARTBEAT_WAIT_MS
        )
        extension.is_offered = False
        # A failure does no harm: the earlier file covers all leases.
        self._save(until_ms, extension.tokens)

    async def _wait_while(self, condition: Callable[[], bool], until_ms: int) -> None:
        while condition() and self._now_ms() < until_ms:  # noqa: ASYNC110 (heartbeats pay nothing)
            await asyncio.sleep(_POLL_S)

    def _save(self, until_ms: int, tokens: set[int] | None) -> bool:
        # The monotonic clock does not survive a reboot.
        stored = _Stored(self._wall_clock_ms() + until_ms - self._now_ms(), tokens)
        fresh = self._path.with_suffix(".tmp")
        try:
            with closing(self._disk.create(fresh)) as file:
                file.append(msgspec.msgpack.encode(stored))
                file.sync()
            self._disk.replace(fresh, self._path)
            self._disk.sync_directory(self._path.parent)
        except OSError as error:
            _log.warning("cannot store the extension of leases for a restart: %s", error)
            return False
        return True
