"""`ToOutbox`, the destination that inserts rows in the application's transaction.

Its provisional ids are `ID_PREFIX` and a row's key. Once a relay has sent the row, that has the id
of its job.
"""

import asyncio
import math
import time
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from timeball.client.api.blocking_waits import check_wait
from timeball.client.api.client import Client
from timeball.client.api.current import current_client, current_sync_client
from timeball.client.api.sync_client import SyncClient, as_async, run_sync
from timeball.client.definitions.times import duration_ms
from timeball.client.messages import MAX_DELAY_MS, Duration, JobCreated
from timeball.client.outbox import table
from timeball.client.outbox.adapters.base import Borrowed, Database
from timeball.client.outbox.deferred import AfterCommit, Deferred, has_key, remembered_id
from timeball.client.outbox.interface import Located
from timeball.client.outbox.own_rows import send_at_commit
from timeball.client.outbox.relay import name_suffix
from timeball.client.outbox.sender import log
from timeball.client.outbox.waiting import (
    ID_PREFIX,
    NO_RELAY,
    UNRELAYED_MS,
    is_sent,
    is_test_cluster,
    relay_once,
    underlying_client,
    uses_network,
    wait_for_row,
)
from timeball.client.transport import guards

_CHANGE_WAIT_MS = 10_000
"""How long a message, a pause or a cancel waits for the relay to create its job."""
_THREAD_WAIT_MS = 1_000
"""An async wait keeps a thread for at most this long after it was cancelled."""
_LOOK_S = 5.0
_MAX_SIGHTINGS = 10_000
_NO_TABLES = (
    "Create the outbox's tables: migrate, or Outbox.create_tables(). If they are in another "
    "schema, add that to this connection's search_path."
)


class _Sighting(NamedTuple):
    """An outbox's active relay ("": none), when this process saw it, and when it last warned."""

    relay: str = ""
    looked_s: float = -math.inf
    warned_s: float = -math.inf


_sightings: dict[Hashable, _Sighting] = {}


class ToOutbox(Deferred):
    """Writes to `connection`. Its handles look for their rows in `databases`, or else there."""

    drops_request_ids = True

    def __init__(
        self,
        connection: Borrowed | None,
        databases: Sequence[Database],
        key: str = "",
        *,
        blocking: bool,
    ) -> None:
        self._current = underlying_client()
        super().__init__(self._current, key, blocking=blocking)
        self._connection = connection
        self._databases = databases
        self._ids: dict[str, str] = {}
        """The cluster's ids by provisional ones."""

    @property
    def client(self) -> Client | SyncClient:
        return current_sync_client() if self.is_blocking else current_client()

    async def _keep(self, rows: Sequence[table.NewRow], *_: object) -> list[str]:
        for check in guards.BEFORE_WRITE.copy():  # a deploy check refuses writes here, by raising
            check()
        await self._write(rows)
        return [ID_PREFIX + row.key for row in rows]

    async def _write(self, rows: Sequence[table.NewRow]) -> None:
        connection = self._connection
        assert connection is not None
        dialect, database = await connection.describe()
        self._databases = self._databases or [database]
        outbox = (database.name, await _insert(connection, dialect, rows))
        keys = [row.key for row in rows]
        if self._current is not None and not uses_network(self._current):
            # The engine of a test may be another one than that of the app's outbox.
            named = [each for each in self._databases if each.name == database.name]
            await connection.note_test_rows([*(named or self._databases), database], keys)
            if not await connection.relay_at_commit(relay_once):
                guards.note_rows(database, keys)
        else:
            relay = await _active_relay(connection, dialect, outbox)
            if dialect == "postgresql" and self._current is not None:
                cluster = self._current.connection_settings
                # This process may talk to another cluster than the one that the rows are for.
                if relay.endswith(name_suffix(cluster)):
                    send_at_commit(outbox, database, cluster, await connection.driver(), keys)

    async def locate(
        self, given: str, wait_ms: Duration = 0, *, for_change: bool = False
    ) -> Located:
        """Wait until a relay has sent the row. That time counts toward `wait_ms`."""
        client = self.client
        if not given.startswith(ID_PREFIX):
            return Located(as_async(client), given, wait_ms)
        limit_ms = _CHANGE_WAIT_MS if for_change else duration_ms(wait_ms, "wait_ms")
        if isinstance(client, SyncClient) and not for_change:
            # The client may refuse the wait for the job, and that must not come after this one.
            check_wait(limit_ms, client._worker_loop, partial(is_sent, self._databases, given))
        began_s = time.monotonic()

        def left_ms() -> int:
            if limit_ms >= MAX_DELAY_MS:  # it stands for no limit
                return limit_ms
            return max(limit_ms - int((time.monotonic() - began_s) * 1_000), 0)

        found = await remembered_id(given, partial(self._wait_for_id, given, left_ms))
        return Located(as_async(client), found, left_ms())

    async def _wait_for_id(self, given: str, left_ms: Callable[[], int]) -> str:
        if self.is_blocking:
            return self._id_in_row(given, left_ms())
        in_thread = self._databases[0].in_test_thread if is_test_cluster() else asyncio.to_thread
        while (wait_ms := left_ms()) > _THREAD_WAIT_MS:
            with suppress(TimeoutError):
                return await in_thread(self._id_in_row, given, _THREAD_WAIT_MS)
        return await in_thread(self._id_in_row, given, wait_ms)

    def _id_in_row(self, given: str, wait_ms: int) -> str:
        if given not in self._ids:
            made = wait_for_row(self._databases, given, wait_ms)
            self._ids[given] = (
                made.execution_id if isinstance(made, JobCreated) else made.workflow_id
            )
        return self._ids[given]


class ToOutboxLate(ToOutbox):
    """Writes its rows only once `after_commit` says so, each in a transaction of its own.

    That is for a caller with transactions on several databases, any of which may roll back.

    It is also for a transaction which changes a job at its commit. A row that was relayed before a
    cancel would find its key taken, or join the job that is about to be cancelled. There, rows
    without a key need not wait, and go to `at_once`.
    """

    def __init__(
        self,
        connection: Borrowed,
        after_commit: AfterCommit,
        key: str,
        at_once: ToOutbox | None,
        *,
        blocking: bool,
    ) -> None:
        super().__init__(connection, (), key, blocking=blocking)
        self._after_commit = after_commit
        self._at_once = at_once

    async def _write(self, rows: Sequence[table.NewRow]) -> None:
        if self._at_once is not None and not any(map(has_key, rows)):
            await self._at_once._write(rows)
            self._databases = self._at_once._databases
            return
        assert self._connection is not None
        self._databases = [(await self._connection.describe())[1]]
        write = super()._write
        await self._after_commit(lambda: run_sync(write(rows)))


async def _insert(connection: Borrowed, dialect: str, rows: Sequence[table.NewRow]) -> Hashable:
    """Insert rows. Return what tells their table from those of the database's other schemas."""
    returned = []
    try:
        for statement in table.inserts(dialect, rows):
            returned = await connection.execute(*statement)
    except Exception as error:
        # Each driver has its own error class. Later lines may quote the statement, which names the
        # table.
        if "timeball_outbox" in (text := str(error).partition("\n")[0]) and (
            "no such table" in text or "does not exist" in text
        ):
            error.add_note(_NO_TABLES)
        raise
    return int(returned[0][0]) if returned else None


async def _active_relay(connection: Borrowed, dialect: str, outbox: tuple[str, Hashable]) -> str:
    """Return an outbox's relay as of a few seconds ago. Warn if it has long had none."""
    known = _sightings.get(outbox, _Sighting())
    time_s = time.monotonic()
    # The look is a further query in the application's transaction, so most enqueues skip it.
    if time_s < known.looked_s + _LOOK_S:
        return known.relay
    holder, seen_ms = next(iter(await connection.execute(table.LAST_RELAYED)), ("", 0))
    silent_ms = table.now_ms() - seen_ms
    warned_s = known.warned_s
    if silent_ms > UNRELAYED_MS and time_s >= warned_s + UNRELAYED_MS / 1_000:
        name = outbox[0]
        warned_s = time_s
        if dialect == "postgresql":
            [(path,)] = await connection.execute("SELECT current_setting('search_path')")
            name += f" (search_path: {path})"
        log.warning(NO_RELAY, name)
    if len(_sightings) >= _MAX_SIGHTINGS:
        _sightings.clear()
    relay = holder if silent_ms < 3 * table.LEASE_MS else ""
    _sightings[outbox] = _Sighting(relay, time_s, warned_s)
    return relay
