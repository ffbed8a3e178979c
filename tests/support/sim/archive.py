"""The archive of a simulated host: the real storage engine, on a SQLite database in memory.

The database outlives the node's processes, and is lost with the disk. A change takes as long as a
sync of that disk, and fails while the disk does.
"""

import asyncio
import contextlib
import sqlite3
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING
from unittest import mock

from timeball.cluster.archive import commands, feed, service
from timeball.cluster.archive.commands import Failure, Reply, Summary
from timeball.cluster.archive.storage import database
from timeball.cluster.archive.storage.engine import StorageEngine

if TYPE_CHECKING:
    from support.sim.disk import FaultyDisk

DOWN_AFTER_S = 4.5
"""An archive is down if a change fails, or takes this long."""
_CALL_S = 0.0005


class _Lasting(sqlite3.Connection):
    """A connection that keeps its database when the engine closes it."""

    def close(self) -> None:
        self.rollback()

    def __del__(self) -> None:
        super().close()


class SimArchive:
    """One host's archive, and what it is obliged to have."""

    def __init__(self) -> None:
        self.fails = self.hangs = 0
        """How many injected faults of each kind are active."""
        self.owed: set[int] = set()
        """The entries that its node has applied, less those that an outage may have cost it."""
        self.has_suffered = False
        """Whether it was ever down, or was erased while it owed something."""
        self.was_wiped = False
        self._db: _Lasting | None = None
        self._stored_index = 0
        self._is_down = False

    def applied(self, index: int) -> None:
        """An archive ignores the entries that a restart repeats, also those in a gap."""
        if not self._is_down and index > self._stored_index:
            self.owed.add(index)

    def drop_buffer(self) -> None:
        """Owe only what is stored. The rest is owed again if the node applies it again."""
        self.owed = {index for index in self.owed if index <= self._stored_index}

    def wipe(self, *, in_use: bool) -> None:
        self.has_suffered |= in_use and bool(self.owed)
        self.was_wiped = True
        self.owed, self._db, self._stored_index = set(), None, 0

    def connect(self, path: str) -> sqlite3.Connection:
        self._db = self._db or sqlite3.connect(
            path, isolation_level=None, check_same_thread=False, factory=_Lasting
        )
        return self._db

    def replied(self, reply: Reply, took_s: float) -> None:
        self._is_down = isinstance(reply, Failure)
        if self._is_down or took_s >= DOWN_AFTER_S:
            self.has_suffered = True
            self.drop_buffer()
        if isinstance(reply, Summary):
            self._stored_index = max(self._stored_index, reply.index)


class SimLink:
    """Stands for the child process of one node process."""

    def __init__(
        self, archive: SimArchive, disk: FaultyDisk, violated: Callable[[str], None]
    ) -> None:
        self._archive = archive
        self._disk = disk
        self._violated = violated
        self._engine = StorageEngine()

    async def connect(self) -> None:
        return

    async def change(self, command: commands.Change) -> Reply:
        archive, disk, clock = self._archive, self._disk, asyncio.get_running_loop().time
        began_s = clock()
        await asyncio.sleep(disk.sync_s)
        while archive.hangs:
            archive.has_suffered |= clock() - began_s >= DOWN_AFTER_S
            await asyncio.sleep(0.1)
        reply: Reply
        if archive.fails or disk.fail or disk.capacity is not None:
            self._engine.close()
            reply = Failure("error", "the simulated disk failed")
        elif isinstance(command, commands.Open):
            with mock.patch.object(database, "_connect", archive.connect):
                reply = self._checked(self._engine.change(command))
        else:
            reply = self._checked(self._engine.change(command))
        await asyncio.sleep(_CALL_S)
        archive.replied(reply, clock() - began_s)
        return reply

    async def read(self, command: commands.Read) -> Reply:
        await asyncio.sleep(_CALL_S)
        reply = self._checked(self._engine.read(command))
        await asyncio.sleep(_CALL_S)
        return reply

    async def close(self) -> None:
        self._engine.close()

    def _checked(self, reply: Reply) -> Reply:
        if isinstance(reply, Failure) and "not open" not in reply.detail:
            self._violated(f"derived: the archive's storage failed: {reply.detail}")
        return reply


@contextlib.contextmanager
def scaled_writes(buffer_bytes: int) -> Iterator[None]:
    """Keep the archive's writes smaller than its buffer, as they are on a real node."""
    size = buffer_bytes // 4 + 1
    with contextlib.ExitStack() as stack:
        for module in (feed, service) if buffer_bytes else ():
            stack.enter_context(mock.patch.object(module, "WRITE_BYTES", size))
        yield
