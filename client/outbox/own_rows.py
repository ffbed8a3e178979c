"""Sends the rows of this process as soon as their transactions end, ahead of the relay's next poll.

This only saves time. The relay sends whatever is left here, for whatever reason.

The rows are read from the database like any others, so a rollback needs no special care. Sending
stops at the first row of another process, which keeps the order, and then leaves a busy outbox to
the relay for a while. A relay's name ends with a hash of its node URLs, so this never sends to
another cluster.
"""

import itertools
import threading
import time
from collections import deque
from collections.abc import Hashable, Sequence
from contextlib import closing
from contextvars import Context
from functools import partial
from typing import Any

import msgspec

from timeball.client.api.connection import ConnectionSettings
from timeball.client.api.sync_client import SyncClient
from timeball.client.messages import Idempotency
from timeball.client.outbox.adapters.base import Database, in_transaction
from timeball.client.outbox.relay import name_suffix
from timeball.client.outbox.sender import REQUEST_TIMEOUT_MS, Sender, describe, log
from timeball.client.outbox.table import BATCH, NewRow, OutboxTable
from timeball.client.transport.scopes import PerProcess

_CHECK_S = 0.001
"""How often an open transaction is checked. psycopg has no hook for a commit."""
_WATCH_S = 1.0
"""A transaction that stays open for longer after a write is left to the relay."""
_BUSY_S = 0.5
_FAILED_S = 60.0
_IDLE_S = 30.0
_LOOK_S = 2.0
"""How often an idle thread looks for the relay. `DROP DATABASE` waits 5 s for a connection."""
_MAX_THREADS = 4


class _Keyed(msgspec.Struct):
    """The fields of a job or workflow that make it idempotent."""

    idempotency_key: str | None = None
    idempotency: Idempotency | None = None


class _OwnRows:
    """A thread with a connection to one outbox. It ends when it is not needed, or at an error."""

    def __init__(self, database: Database, cluster: ConnectionSettings) -> None:
        self._database = database
        self._cluster = cluster
        self._written: deque[tuple[Any, Sequence[str]]] = deque(maxlen=BATCH)
        self._open: dict[Any, tuple[set[str], float]] = {}
        """By driver connection: the keys in its transaction, and until when it is watched."""
        self._wake = threading.Event()
        self._paused_until_s = 0.0
        self.has_ended = False

    def is_replaceable(self) -> bool:
        return self.has_ended and time.monotonic() >= self._paused_until_s

    def watch(self, driver: Any, keys: Sequence[str]) -> None:
        if time.monotonic() >= self._paused_until_s:
            self._written.append((driver, keys))
            self._wake.set()

    def start(self) -> None:
        try:
            threading.Thread(
                target=self._run, name="timeball-own-rows", daemon=True, context=Context()
            ).start()
        except RuntimeError:  # the process is exiting, or may have no more threads
            self._paused_until_s = time.monotonic() + _FAILED_S
            self.has_ended = True

    def _run(self) -> None:
        try:
            with (
                SyncClient(self._cluster, timeout_ms=REQUEST_TIMEOUT_MS) as client,
                closing(self._database.connect()) as link,
            ):
                self._serve(OutboxTable(link), client)
        except Exception as error:  # noqa: BLE001 - each driver has its own
            self._paused_until_s = time.monotonic() + _FAILED_S
            log.info(
                "this process leaves its rows in the outbox of %s to the relay for %g s: %s",
                self._database.name,
                _FAILED_S,
                describe(error),
            )
        finally:
            self.has_ended = True
            self._written.clear()
            self._open.clear()

    def _serve(self, table: OutboxTable, client: SyncClient) -> None:
        # This sender releases no receipts. The relay releases those of all rows that are marked as
        # sent.
        sender = Sender(table, client)
        sender.refresh()
        while self._open or self._wait_for_write(table):
            self._wake.clear()
            if keys := self._take_ended():
                sender.send(partial(self._first_if_own, keys))
            elif self._open:
                time.sleep(_CHECK_S)

    def _wait_for_write(self, table: OutboxTable) -> bool:
        """Return False after `_IDLE_S`, or once the relay has stopped, as at the end of a test."""
        until_s = time.monotonic() + _IDLE_S
        while not self._wake.wait(_LOOK_S):
            holder, _ = table.relay() or ("", 0)
            if time.monotonic() >= until_s or not holder.endswith(name_suffix(self._cluster)):
                return False
        return True

    def _take_ended(self) -> set[str]:
        """Return the keys of transactions that have ended, whether or not they have committed."""
        time_s = time.monotonic()
        while self._written:
            driver, written = self._written.popleft()
            keys, _ = self._open.setdefault(driver, (set(), time_s + _WATCH_S))
            keys.update(written[: BATCH - len(keys)])
        ended: set[str] = set()
        for driver, (keys, until_s) in list(self._open.items()):
            if time_s >= until_s or not in_transaction(driver):
                ended |= keys
                del self._open[driver]
        return ended

    def _first_if_own(self, keys: set[str], pending: list[NewRow]) -> list[NewRow]:
        """Overtake no other row. If there is one, the relay is busy and polls often enough."""
        own = list(itertools.takewhile(lambda row: row.key in keys and _any_may_send(row), pending))
        if len(own) < len(pending):
            self._paused_until_s = time.monotonic() + _BUSY_S
        return own


def _any_may_send(row: NewRow) -> bool:
    """Whether a row has the same effect with this process's API key as with the relay's.

    An API key that is limited to queues makes an idempotency key local to its queue. Two rows with
    one idempotency key would then be two jobs, if this process sent one and the relay the other.
    """
    if not row.body:  # the relay has just sent it
        return False
    keyed = msgspec.msgpack.decode(row.body, type=_Keyed)
    return not keyed.idempotency_key or (keyed.idempotency or Idempotency()).scope == "queue"


# A forked child has none of its parent's threads, and must not use their connections.
_threads: PerProcess[dict[Hashable, _OwnRows]] = PerProcess(dict)


def send_at_commit(
    outbox: Hashable,
    database: Database,
    cluster: ConnectionSettings,
    driver: Any,
    keys: Sequence[str],
) -> None:
    """Send these rows of an `outbox` when the transaction of the connection `driver` has ended."""
    threads = _threads.get()
    route = (outbox, cluster.urls)
    if (found := threads.get(route)) is None or found.is_replaceable():
        for name, each in threads.copy().items():
            if each.is_replaceable():
                threads.pop(name, None)
        if sum(not each.has_ended for each in threads.copy().values()) >= _MAX_THREADS:
            return
        new = _OwnRows(database, cluster)
        # Application threads call this without a lock, so only the one that wins starts a thread.
        if (found := threads.setdefault(route, new)) is new:
            new.start()
    found.watch(driver, keys)
