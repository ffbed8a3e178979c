"""Lets a Flask test see what its jobs have committed.

A job has its own application context, and so its own session of Flask-SQLAlchemy. The test's
session would go on returning the objects that it loaded before the job ran.
"""

import sys
from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary

from timeball.client.handlers.flask_context import has_flask_context


class FlaskRows:
    """Reloads the objects of a test's `db.session` after jobs have run in one test cluster."""

    def __init__(self) -> None:
        self._jobs = 0
        self._seen: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
        """By session, how many jobs had run when it was last reloaded."""

    def note_job(self) -> None:
        self._jobs += 1

    def refresh(self, is_running_jobs: Callable[[], bool]) -> None:
        """Reload the caller's session, if it has one and a job may have committed since."""
        session = _current_session()
        if session is None or self._seen.get(session, 0) == self._jobs or not session.is_active:
            return
        # A job that still runs may commit later, so the next call must reload again.
        if not is_running_jobs():
            self._seen[session] = self._jobs
        _reload(session)


def _current_session() -> Any:
    if not has_flask_context():
        return None
    scoped = getattr(sys.modules["flask"].current_app.extensions.get("sqlalchemy"), "session", None)
    # Calling `scoped` would create a session for a context that has none.
    return scoped() if scoped is not None and scoped.registry.has() else None


def _reload(session: Any) -> None:
    """An expired object would raise if its row is gone, so each is loaded at once instead."""
    # The test's unsaved changes must be neither written nor overwritten.
    with session.no_autoflush:
        for state in session.identity_map.all_states():
            row = state.object
            if row is None or state.expired or state.modified or row in session.deleted:
                continue
            if session.get(state.class_, state.identity, populate_existing=True) is None:
                session.expunge(row)
