"""Warns of writes that a checkpoint's function leaves uncommitted in a SQLAlchemy session."""

from __future__ import annotations

import functools
import sys
from contextvars import ContextVar
from typing import Any

from timeball.client.handlers.context import current_execution

_sessions: ContextVar[dict[Any, bool] | None] = ContextVar("sessions", default=None)
"""The sessions that the function has used, and whether each has sent an uncommitted write."""


class SessionWatch:
    """The block in which the function is called. It imports nothing that the program has not."""

    def __init__(self, checkpoint: str) -> None:
        self._checkpoint = checkpoint
        self._used: dict[Any, bool] | None = None

    def __enter__(self) -> None:
        if hasattr(sys.modules.get("sqlalchemy.orm"), "Session"):
            _listen()
            self._used = {}
            _sessions.set(self._used)

    def __exit__(self, error_class: object, *_: object) -> None:
        if self._used is None:
            return
        _sessions.set(None)
        used = list(self._used.items()) if error_class is None else []
        if any(has_sent or _has_unsent_writes(session) for session, has_sent in used):
            current_execution().warn(
                f"checkpoint {self._checkpoint!r} has left uncommitted writes in a SQLAlchemy "
                "session. A wait or an error rolls them back, and the replay skips the function, "
                "so they are lost. Commit inside the function, or use run.transaction"
            )


def _has_unsent_writes(session: Any) -> bool:
    return bool(session.new or session.deleted or any(map(session.is_modified, session.dirty)))


def _note_use(session: Any, writes: bool) -> None:
    if (sessions := _sessions.get()) is not None:
        sessions[session] = writes or sessions.get(session, False)


def _note_end(session: Any, transaction: Any) -> None:
    if (sessions := _sessions.get()) is not None and transaction.parent is None:
        sessions.pop(session, None)


@functools.cache
def _listen() -> None:
    from sqlalchemy import event
    from sqlalchemy.orm import Session

    event.listen(Session, "after_attach", lambda session, _: _note_use(session, False))
    event.listen(Session, "after_flush", lambda session, _: _note_use(session, True))
    event.listen(Session, "do_orm_execute", lambda it: _note_use(it.session, it.statement.is_dml))
    event.listen(Session, "after_transaction_end", _note_end)
