"""The adapter for Django: the databases that have an outbox, and the caller's transactions."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from asgiref.sync import SyncToAsync, sync_to_async
from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.transaction import TransactionManagementError

from timeball.client.api.connection import resolve
from timeball.client.outbox.adapters import django_commit
from timeball.client.outbox.adapters.base import (
    Borrowed,
    Database,
    Link,
    postgresql_link,
    returns_rows,
)
from timeball.client.runtime.django_project import backend_options
from timeball.client.transport import guards
from timeball.client.transport.scopes import current_loop

APP = "timeball.client.django.outbox"
SETTING = "TIMEBALL_OUTBOX_DATABASES"


def aliases() -> list[str]:
    """Return the databases that have an outbox. Raises `ImproperlyConfigured`."""
    if not (apps.apps_ready and apps.is_installed(APP)):
        return []
    given = getattr(settings, SETTING, ["default"])
    if not isinstance(given, list | tuple) or not all(each in connections for each in given):
        raise ImproperlyConfigured(f"{SETTING} must list aliases in DATABASES, got {given!r}")
    return list(given)


def keep_sent() -> Any:
    """Return the project's `keep_sent` for its outboxes, or None."""
    return getattr(settings, "TIMEBALL_OUTBOX_KEEP_SENT", None)


def is_outbox_cluster(urls: Sequence[str] | str | None) -> bool:
    """Whether rows belong to this cluster. If `TASKS` names several, they belong to the first."""
    clusters = [set(resolve(each.get("URLS"), "").urls) for each in backend_options()]
    # A row names no cluster, so the worker of another one must not relay it. Two lists of URLs with
    # a node in common are one cluster.
    others = [each for each in clusters if each.isdisjoint(clusters[0])]
    return all(each.isdisjoint(resolve(urls, "").urls) for each in others)


def check_vendor(alias: str) -> None:
    """Raise `ImproperlyConfigured` if a database cannot have an outbox."""
    connection = connections[alias]
    if connection.vendor not in ("postgresql", "sqlite"):
        raise ImproperlyConfigured(
            f"the outbox needs PostgreSQL or SQLite, and database {alias!r} is "
            f"{connection.vendor}: leave it out of {SETTING}"
        )


def defers_by_default(alias: str) -> bool:
    """Whether a database has Django's own SQLite backend, and no `transaction_mode` was chosen."""
    given = connections.settings[alias]
    mode = given["OPTIONS"].get("transaction_mode")
    return given["ENGINE"] == "django.db.backends.sqlite3" and mode is None


def is_in_atomic(connection: BaseDatabaseWrapper) -> bool:
    """Whether a connection is inside `atomic()`, other than a `TestCase`'s."""
    # Django marks the blocks that a `TestCase` puts around a test. They never commit.
    return not all(getattr(block, "_from_testcase", False) for block in connection.atomic_blocks)


def alias_in_transaction() -> str | None:
    """Return the first database with an outbox on which this thread has a transaction."""
    for alias in aliases():
        connection = connections[alias]
        # `autocommit` is False until the connection opens, and also inside a `TestCase`'s
        # `atomic()`.
        is_manual = connection.connection is not None and not connection.autocommit
        if is_in_atomic(connection) or (is_manual and not connection.in_atomic_block):
            return alias
    return None


class _Connection(Borrowed):
    def __init__(self, alias: str, is_async: bool = False) -> None:
        self._alias = alias
        self.is_async = is_async

    def for_async_caller(self) -> Borrowed:
        return _Connection(self._alias, is_async=True)

    async def describe(self) -> tuple[str, Database]:
        check_vendor(self._alias)
        return connections[self._alias].vendor, database(self._alias)

    async def execute(self, sql: str, parameters: Sequence[Any] = ()) -> list[Any]:
        rows: list[Any] = await self._run(lambda: shared(self._alias).execute(sql, parameters))
        return rows

    async def driver(self) -> Any:
        return await self._run(lambda: connections[self._alias].connection)

    async def relay_at_commit(self, relay: Callable[[Link], object]) -> bool:
        def send() -> None:
            # A commit must not raise inside a test's `unreachable()`, just as in a real outage.
            guards.when_reachable(lambda: relay(shared(self._alias)))

        await self._run(partial(_after_commit, self._alias, send))
        return True

    async def _run(self, function: Callable[[], Any]) -> Any:
        return await sync_to_async(function)() if self.is_async else function()


def borrow(connection: object) -> Borrowed | None:
    """Wrap an alias or a connection. Raises ValueError if its database has no outbox."""
    alias = connection if isinstance(connection, str) else getattr(connection, "alias", None)
    if alias is None:
        return None
    if alias not in aliases():
        raise ValueError(
            f"the Django database {alias!r} has no outbox: add {APP!r} to INSTALLED_APPS, and "
            f"list the database in {SETTING} unless it is the default one"
        )
    return _Connection(alias)


def database(alias: str) -> Database:
    """Describe a database of the project."""
    return Database(alias, partial(_connect, alias), lambda call, *args: sync_to_async(call)(*args))


def shared(alias: str) -> Link:
    """Return this thread's own connection, which sees the rows of its open transaction."""
    connection = connections[alias]
    return Link(connection.vendor, partial(_execute, connection), lambda: None)


def _connect(alias: str) -> Link:
    check_vendor(alias)
    if any(getattr(block, "_from_testcase", False) for block in connections[alias].atomic_blocks):
        # A `TestCase` never commits, so another connection would not see its rows.
        return shared(alias)
    connection = connections.create_connection(alias)
    # Not from the project's pool, which is sized for its requests.
    options = {k: v for k, v in connection.settings_dict["OPTIONS"].items() if k != "pool"}
    # It is a copy, because the project's own connections share the original dict.
    connection.settings_dict = {**connection.settings_dict, "OPTIONS": options}
    connection.ensure_connection()
    connection.set_autocommit(True)

    def execute(sql: str, parameters: Sequence[Any]) -> list[Any]:
        try:
            return _execute(connection, sql, parameters)
        finally:
            # With DEBUG, Django keeps each query until a request begins, and a relay has none.
            connection.queries_log.clear()

    if connection.vendor == "sqlite":
        return Link("sqlite", execute, connection.close)
    return postgresql_link(execute, connection.close, connection.connection)


def _execute(connection: BaseDatabaseWrapper, sql: str, parameters: Sequence[Any]) -> list[Any]:
    with connection.cursor() as cursor:
        cursor.execute(sql.replace("?", "%s"), list(parameters))
        return list(cursor.fetchall()) if returns_rows(sql) else []


def _after_commit(alias: str, action: Callable[[], object]) -> None:
    """Like `on_commit`. In a `TestCase`, the test's cluster calls it when `atomic()` ends."""
    connection = connections[alias]
    if is_in_atomic(connection):
        connection.on_commit(action)
    else:
        action()


def open_transactions() -> list[BaseDatabaseWrapper]:
    """Return this thread's connections that are inside `atomic()`, other than a `TestCase`'s."""
    if not settings.configured:
        return []
    return list(filter(is_in_atomic, connections.all(initialized_only=True)))


def rollback_checks() -> list[Callable[[], bool]]:
    """Return, for each open `atomic()`, a function that says whether this point was rolled back."""
    # With autocommit off, Django reports no commit.
    return [_rollback_check(each) for each in open_transactions() if each.commit_on_exit]


def _rollback_check(connection: BaseDatabaseWrapper) -> Callable[[], bool]:
    committed: list[bool] = []
    is_waiting = django_commit.after_commit([connection], partial(committed.append, True))
    return lambda: not (committed or is_waiting())


class Transactions(NamedTuple):
    """The transactions that an enqueue follows."""

    outbox: str | None = None
    """The first database with an outbox that has one."""
    atomic: Sequence[BaseDatabaseWrapper] = ()
    """The connections that are inside `atomic()`."""

    @property
    def is_in_outbox_alone(self) -> bool:
        """Whether a row that is written now commits or rolls back with all of them."""
        return self.outbox is not None and all(each.alias == self.outbox for each in self.atomic)

    @property
    def has_change(self) -> bool:
        """Whether a change of an existing job waits for them."""
        return django_commit.has_change(self.atomic)

    def at_commit(self, action: Callable[[], object]) -> Callable[[], bool]:
        """Like `django_commit.after_commit`. Raises if Django might never report the commit."""
        for connection in self.atomic:
            if not connection.commit_on_exit:
                raise TransactionManagementError(
                    f"database {connection.alias!r} has autocommit off, so Timeball cannot tell "
                    "when this atomic() block commits: make the call after your commit(), outside "
                    "the block. An enqueue may instead use an outbox"
                )
        return django_commit.after_commit(self.atomic, action)

    def change_at_commit(self, action: Callable[[], object]) -> Callable[[], bool]:
        """Like `at_commit`, for a change of an existing job."""
        is_waiting = self.at_commit(action)
        django_commit.note_change(self.atomic, is_waiting)
        return is_waiting


def transactions() -> Transactions:
    """Return the transactions of this thread."""
    return Transactions(alias_in_transaction(), open_transactions())


async def transactions_async() -> Transactions:
    """Like `transactions`, for the thread in which this coroutine's queries run."""
    if not (apps.ready and settings.DATABASES) or _is_in_loop_of_blocking_code():
        return Transactions()
    try:
        return await sync_to_async(transactions)()
    except RuntimeError:
        # That thread has ended, or waits for this coroutine, which thus cannot query in it.
        if aliases():
            raise
        return Transactions()


def _is_in_loop_of_blocking_code() -> bool:
    """Whether a function under `sync_to_async`, such as a view, has called `asyncio.run`.

    Its thread is busy with this coroutine, so a further `sync_to_async` would wait for ever.
    """
    outer = getattr(SyncToAsync.threadlocal, "main_event_loop", None)
    return outer is not None and outer is not current_loop() and outer.is_running()
