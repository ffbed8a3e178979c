"""What an adapter provides: the application's connection, and connections of the outbox's own."""

from __future__ import annotations

import asyncio
import selectors
import socket
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from timeball.client.outbox.table import CHANNEL

_POLL_S = {"sqlite": 0.02}
_OTHER_POLL_S = 0.05
_LISTENING_POLL_S = 0.25
"""A connection pooler may accept LISTEN and never deliver a notification."""


class Link:
    """A connection that commits each statement. `driver` is the DB-API connection under it."""

    def __init__(
        self, dialect: str, execute: Callable[..., list[Any]], close: Callable[[], Any], driver: Any
    ) -> None:
        self.dialect = dialect
        self._execute = execute
        self.close = close
        self._driver = driver
        self._listens = self._notified = False

    def execute(self, sql: str, parameters: Sequence[Any] = ()) -> list[Any]:
        """Run a statement and return its rows."""
        return self._execute(sql, parameters)

    def listen(self, wanted: bool) -> None:
        """Let commits end `wait`, if the driver is psycopg 2 or 3; or stop that."""
        if wanted != self._listens and hasattr(self._driver, "notifies"):
            if hasattr(self._driver, "add_notify_handler"):
                verb = "add" if wanted else "remove"
                getattr(self._driver, f"{verb}_notify_handler")(self._on_notification)
            self.execute(f"{'LISTEN' if wanted else 'UNLISTEN'} {CHANNEL}")
            self._listens = wanted

    def wait(self, interrupt: socket.socket) -> None:
        """Return when there may be new rows, or when `interrupt` is readable."""
        with _Selector() as selector:
            selector.register(interrupt, selectors.EVENT_READ)
            if not self._listens:
                selector.select(_POLL_S.get(self.dialect, _OTHER_POLL_S))
            elif not self._take_notifications():  # one may have arrived during a statement
                selector.register(self._driver.fileno(), selectors.EVENT_READ)
                selector.select(_LISTENING_POLL_S)
                self._take_notifications()

    def _on_notification(self, _: object) -> None:
        self._notified = True

    def _take_notifications(self) -> bool:
        driver = self._driver
        if hasattr(driver, "add_notify_handler"):
            driver.pgconn.consume_input()
            arrived = list(iter(driver.pgconn.notifies, None))
        else:
            driver.poll()
            arrived, driver.notifies[:] = list(driver.notifies), []
        notified, self._notified = self._notified, False
        return notified or bool(arrived)


_Selector = getattr(selectors, "PollSelector", selectors.SelectSelector)


class Engine(Protocol):
    """An `Engine` or `AsyncEngine` of SQLAlchemy, which need not be installed."""

    @property
    def url(self) -> Any:
        """The database's URL."""


@dataclass(frozen=True)
class Database:
    """A database's name for messages, which has no password, and how to connect to it."""

    name: str
    connect: Callable[[], Link]
    in_test_thread: Callable[..., Awaitable[Any]] = asyncio.to_thread
    """Calls a function in a thread that sees the rows of the running test."""


class Borrowed:
    """The application's connection, which is never committed, rolled back or closed here.

    Each method is a coroutine. It never suspends unless `is_async`.
    """

    is_async = False

    async def describe(self) -> tuple[str, Database]:
        """Return the dialect and the database."""
        raise NotImplementedError

    async def execute(self, sql: str, parameters: Sequence[Any] = ()) -> list[Any]:
        """Run a statement and return its rows."""
        raise NotImplementedError

    def for_async_caller(self) -> Borrowed:
        """Return the form that `aenqueue` uses."""
        return self

    async def relay_at_commit(self, relay: Callable[[Link], object]) -> None:
        """In a test, which has no worker: call `relay` after the commit, if there is a hook."""
