"""Finds the writes that a block of code leaves uncommitted in SQLAlchemy.

It imports SQLAlchemy only if the program has. A session is known by the event that begins its
transaction, which the first change of one of its objects does at the latest.
"""

import functools
import re
import sys
from contextlib import suppress
from contextvars import ContextVar
from importlib import import_module
from typing import Any
from weakref import ref

from timeball.client.runtime.import_watch import after_import

_sessions: ContextVar[tuple[ref[Any], ...]] = ContextVar("timeball_sessions", default=())
"""The sessions that have begun a transaction in this context."""
_block: ContextVar[SqlAlchemyWrites | None] = ContextVar("timeball_writes", default=None)
_WRITE = re.compile(
    r"(\s|--[^\n]*\n|/\*.*?\*/)*+(WITH\b.*[()]\s*)?"
    r"(INSERT\s|UPDATE\s|DELETE\s|MERGE\s|REPLACE\s+INTO\s|TRUNCATE\s)",
    re.IGNORECASE | re.DOTALL,
)


def is_write(sql: object) -> bool:
    """Whether this is the text of a statement that changes rows."""
    return isinstance(sql, str) and bool(_WRITE.match(sql))


def observe_sqlalchemy() -> None:
    """Add the listeners now, or as soon as the program imports SQLAlchemy.

    Call it before jobs run: a thread fails if an event gets a listener while it handles that event.
    """
    # Another thread may be in the middle of importing it, so the module alone proves nothing.
    if hasattr(sys.modules.get("sqlalchemy.orm"), "Session"):
        _listen()
    elif "sqlalchemy" in sys.modules and "sqlalchemy.orm" in sys.lazy_modules:
        import_module("sqlalchemy.orm")  # a connection may write before any session is used
        _listen()
    else:
        after_import("sqlalchemy", observe_sqlalchemy)
        after_import("sqlalchemy.orm", _listen)


# The block is a checkpoint's function. A wait rolls its uncommitted writes back, and the replay
# skips the function, so `durable/record/uncommitted.py` fails such a step.
class SqlAlchemyWrites:
    """The writes of one block, which begins with the constructor and ends with `close`.

    Without `is_alone`, other code may change the objects of earlier sessions meanwhile, so only
    the block's statements and its own sessions count.
    """

    def __init__(self, *, is_alone: bool) -> None:
        # Concurrent calls may take turns on one session, as on Flask's, and must not be blamed for
        # each other's changes.
        earlier = _open_sessions() if is_alone else []
        self._unsent = {each: (each.get_transaction(), _unsent(each)) for each in earlier}
        """By session: its transaction, and the changes that it had before the block."""
        self._transactions: set[Any] = set()
        """Those that a write was sent in."""
        _block.set(self)

    def close(self) -> None:
        _block.set(None)
        _remember(*self._unsent)  # the block may have run in a copy of this context

    def are_uncommitted(self) -> bool:
        """Whether any of the block's writes is neither committed nor rolled back."""
        return any(each.is_active for each in list(self._transactions)) or any(
            transaction.is_active and _unsent(session) - before
            for session, (transaction, before) in list(self._unsent.items())
        )


def _open_sessions() -> list[Any]:
    sessions = (each() for each in _sessions.get())
    return [each for each in sessions if each is not None and each.in_transaction()]


def _remember(*sessions: Any) -> None:
    _sessions.set(tuple(map(ref, {*_open_sessions(), *sessions})))


def _unsent(session: Any) -> set[tuple[int, str]]:
    """Return what a flush would write: whole objects, and the changed attributes of others."""
    from sqlalchemy import inspect

    changes = {(id(row), "") for row in (*session.new, *session.deleted)}
    for row in session.dirty:
        state = inspect(row)
        names = (*state.mapper.column_attrs.keys(), *state.mapper.relationships.keys())
        changes |= {(id(row), name) for name in names if state.attrs[name].history.has_changes()}
    return changes


def _transaction_of(connection: Any) -> Any:
    """Prefer the transaction of a session that is bound to it: a test never commits its own."""
    for session in _open_sessions():
        with suppress(Exception):  # it may have no bind, or choose one by the statement
            if session.get_bind() is connection:
                return session.get_transaction()
    return connection.get_transaction()


def _note_transaction(session: Any, transaction: Any) -> None:
    # Savepoints and flushes fire this event too, but only the outermost transaction commits.
    if transaction.parent is None:
        _remember(session)
        if (block := _block.get()) is not None:
            block._unsent[session] = (transaction, set())


def _note_statement(connection: Any, _cursor: Any, sql: str, *_: Any) -> None:
    if (block := _block.get()) is None or not (is_write(sql) and connection.in_transaction()):
        return
    from timeball.client.outbox.adapters.sqlalchemy import commits_each_statement

    if not commits_each_statement(connection):
        block._transactions.add(_transaction_of(connection))


@functools.cache
def _listen() -> None:
    """Avoid `after_begin`: a task may import SQLAlchemy late, and listeners there run queries."""
    from sqlalchemy import Engine, event
    from sqlalchemy.orm import Session

    event.listen(Session, "after_transaction_create", _note_transaction)
    event.listen(Engine, "after_cursor_execute", _note_statement)
