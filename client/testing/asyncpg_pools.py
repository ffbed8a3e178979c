"""Lets the views and the jobs of a test share a SQLAlchemy engine that uses asyncpg.

Such a connection works only in the event loop that has opened it. In production, views and jobs are
in different processes. In a test, `TestClient` and the test cluster each have their own loop.

Virtual time stands still while a job has a connection, or the driver's timeouts would expire.
"""

import asyncio
import functools
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from timeball.client.handlers.context import CURRENT
from timeball.client.runtime.import_watch import after_import
from timeball.client.testing.virtual_time import querying
from timeball.client.transport.scopes import current_loop

# Keys in the `info` of a pooled connection.
_LOOP = "timeball loop"
_OF_JOB = "timeball opened by a job"
_FREEZE = "timeball freeze"

_open_clusters: list[None] = []


@contextmanager
def separating_loops() -> Iterator[None]:
    """Replace a connection that another loop has opened, until the block ends."""
    if hasattr(sys.modules.get("sqlalchemy"), "QueuePool"):
        _listen()
    else:
        after_import("sqlalchemy", _listen)
    # The listeners are global and stay for good, so they check whether a cluster is open.
    _open_clusters.append(None)
    try:
        yield
    finally:
        _open_clusters.pop()


def _is_asyncpg(record: Any) -> bool:
    return any(x.__module__.startswith("asyncpg.") for x in type(record.driver_connection).__mro__)


def _is_in_test_job() -> bool:
    return bool(_open_clusters) and CURRENT.get(None) is not None


def _freeze_time(record: Any) -> None:
    if _is_in_test_job() and (task := asyncio.current_task()) is not None:
        stack = record.info.setdefault(_FREEZE, ExitStack())
        stack.enter_context(querying())
        task.add_done_callback(lambda _: stack.close())  # a failed connect has no event


def _before_connect(dialect: Any, record: Any, *_: Any) -> None:
    if dialect.driver == "asyncpg" and record is not None:
        _freeze_time(record)


def _note_loop(_connection: Any, record: Any) -> None:
    if _is_asyncpg(record):
        record.info[_LOOP] = current_loop()
        record.info[_OF_JOB] = _is_in_test_job()


def _replace_if_foreign(_connection: Any, record: Any, proxy: Any) -> None:
    """A connection without a loop is older than the listeners, and so than any job."""
    from sqlalchemy.exc import DisconnectionError

    if not (_open_clusters and _is_asyncpg(record)):
        return
    loop = record.info.get(_LOOP)
    if loop is current_loop() or (loop is None and not _is_in_test_job()):
        _freeze_time(record)
        return
    terminate = record.driver_connection.terminate
    record.dbapi_connection = proxy.dbapi_connection = None  # or the pool closes it in this loop
    with suppress(RuntimeError):  # its loop is closed
        if loop is None:
            terminate()
        else:
            # Only the loop that has opened the connection may touch its socket.
            loop.call_soon_threadsafe(terminate)
    # For this error, SQLAlchemy's pool repeats the checkout with a new connection.
    raise DisconnectionError("this connection belongs to another event loop")


def _close_if_of_job(connection: Any, record: Any) -> None:
    """The application could not close it later, when it disposes of the engine in its own loop."""
    with record.info.pop(_FREEZE, None) or ExitStack():
        if connection is not None and record.info.get(_OF_JOB):
            record.close()


@functools.cache
def _listen() -> None:
    from sqlalchemy import Engine, Pool, QueuePool, event

    event.listen(Engine, "do_connect", _before_connect)
    event.listen(QueuePool, "connect", _note_loop)
    event.listen(QueuePool, "checkout", _replace_if_foreign)
    event.listen(Pool, "checkin", _close_if_of_job)
