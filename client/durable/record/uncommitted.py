"""Warns of writes that a checkpoint's function leaves uncommitted in SQLAlchemy or Django."""

from __future__ import annotations

import functools
import re
import sys
from collections.abc import Callable
from contextlib import ExitStack
from contextvars import ContextVar
from typing import Any
from weakref import WeakKeyDictionary, ref

from timeball.client.handlers.context import current_execution

_sessions: ContextVar[dict[Any, bool] | None] = ContextVar("sessions", default=None)
"""The sessions that the function has used, and whether each has sent an uncommitted write."""
_owners: WeakKeyDictionary[Any, ref[Any]] = WeakKeyDictionary()
"""By connection, the session that has last begun a transaction on it."""
_WRITE = re.compile(r"\s*(INSERT|UPDATE|DELETE)\b", re.IGNORECASE)


class SessionWatch:
    """The block in which the function is called. It imports nothing that the program has not."""

    def __init__(self, checkpoint: str) -> None:
        self._checkpoint = checkpoint
        self._used: dict[Any, bool] | None = None
        self._wrappers: ExitStack | None = None
        self._has_written_in_atomic = False

    def __enter__(self) -> None:
        if "django.db" in sys.modules:
            from timeball.client.outbox.adapters.django import open_transactions

            self._wrappers = ExitStack()
            for connection in open_transactions():  # these outlast the function
                self._wrappers.enter_context(connection.execute_wrapper(self._execute))
        if hasattr(sys.modules.get("sqlalchemy.orm"), "Session"):
            _listen()
            self._used = {}
            _sessions.set(self._used)

    def __exit__(self, error_class: object, *_: object) -> None:
        if self._wrappers is not None:
            self._wrappers.close()
            if self._has_written_in_atomic and error_class is None:
                self._warn("a Django atomic() block", "Move atomic() into the function")
        if self._used is None:
            return
        _sessions.set(None)
        used = list(self._used.items()) if error_class is None else []
        if any(has_sent or _has_unsent_writes(session) for session, has_sent in used):
            self._warn("a SQLAlchemy session", "Commit inside the function")

    def _execute(self, execute: Callable[..., Any], sql: object, *rest: Any) -> Any:
        if isinstance(sql, str) and _WRITE.match(sql):
            self._has_written_in_atomic = True
        return execute(sql, *rest)

    def _warn(self, place: str, remedy: str) -> None:
        current_execution().warn(
            f"checkpoint {self._checkpoint!r} has left uncommitted writes in {place}. A wait or an "
            "error rolls them back, and the replay skips the function, so they are lost. "
            f"{remedy}, or use run.transaction"
        )


def _has_unsent_writes(session: Any) -> bool:
    return bool(session.new or session.deleted or any(map(session.is_modified, session.dirty)))


def _note_use(session: Any, writes: bool) -> None:
    if (sessions := _sessions.get()) is not None:
        sessions[session] = writes or sessions.get(session, False)


def _note_begin(session: Any, _transaction: Any, connection: Any) -> None:
    _owners[connection] = ref(session)


def _note_statement(connection: Any, statement: Any, *_: Any) -> None:
    owner = None if _sessions.get() is None else _owners.get(connection)
    if owner is not None and (session := owner()) is not None and session.in_transaction():
        _note_use(session, getattr(statement, "is_dml", False))


def _note_end(session: Any, transaction: Any) -> None:
    if (sessions := _sessions.get()) is not None and transaction.parent is None:
        sessions.pop(session, None)


@functools.cache
def _listen() -> None:
    """Avoid `do_orm_execute`: in SQLAlchemy 2.0, it breaks `yield_per` with `selectinload`."""
    from sqlalchemy import event
    from sqlalchemy.engine import Engine
    from sqlalchemy.orm import Session

    event.listen(Session, "after_attach", lambda session, _: _note_use(session, False))
    event.listen(Session, "after_flush", lambda session, _: _note_use(session, True))
    event.listen(Session, "after_begin", _note_begin)
    event.listen(Engine, "after_execute", _note_statement)
    event.listen(Session, "after_transaction_end", _note_end)
