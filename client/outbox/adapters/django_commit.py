"""Calls Timeball's functions when Django's transactions commit, whatever else fails then.

Django drops all later `on_commit` callbacks when one raises, and has no hook around them. So a
connection that has been given one of Timeball's calls its callbacks through `_Commit`.
"""

import traceback
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper

Callback = tuple[Any, Callable[[], object], bool]
"""An item of Django's `run_on_commit`: its savepoints, its function, and whether it is robust."""


def after_commit(
    atomic: Sequence[BaseDatabaseWrapper], action: Callable[[], object]
) -> Callable[[], bool]:
    """Call `action` when the last of the transactions commits, and never if one rolls back.

    Return a function that says whether the action still waits.
    """
    remaining = len(atomic)

    def committed() -> None:
        nonlocal remaining
        remaining -= 1
        if not remaining:
            action()

    def is_waiting() -> bool:
        # Django reports no rollback, but drops the callback.
        listed = [any(x[1] is committed for x in each.run_on_commit) for each in atomic]
        return 0 < remaining == sum(listed)

    for connection in atomic:
        _commit_of(connection)
        connection.on_commit(committed)
        # Django drops a callback only with the savepoints of the enclosing blocks. A job must also
        # go with one of `savepoint_create()`, as the rows beside it do.
        callbacks: list[Any] = connection.run_on_commit
        callbacks[-1] = (_SavepointsSoFar(connection), *callbacks[-1][1:])
    return is_waiting


def note_change(atomic: Sequence[BaseDatabaseWrapper], is_waiting: Callable[[], bool]) -> None:
    """Record that an action of `after_commit` changes an existing job."""
    for connection in atomic:
        # A rollback that drops the first change drops all later ones too.
        if not has_change([connection]):
            _commit_of(connection).has_change = is_waiting


def has_change(atomic: Sequence[BaseDatabaseWrapper]) -> bool:
    """Return whether a change of an existing job waits for one of these transactions."""
    commits = (each.run_and_clear_commit_hooks for each in atomic)
    return any(isinstance(each, _Commit) and each.has_change() for each in commits)


def is_own(callback: Callback) -> bool:
    """Return whether `after_commit` has added a callback."""
    return isinstance(callback[0], _SavepointsSoFar)


def call_all(callbacks: Iterable[Callback], call: Callable[[Callback], object]) -> None:
    """Call the callbacks in order, and then raise the first error, with the others as notes.

    As in Django, an error of the application's callback drops the application's later ones.
    """
    errors: list[BaseException] = []
    drops_others = False
    for callback in callbacks:
        if drops_others and not is_own(callback):
            continue
        try:
            call(callback)
        except KeyboardInterrupt:
            raise
        except BaseException as error:  # noqa: BLE001 (it is raised below)
            errors.append(error)
            drops_others = drops_others or not is_own(callback)
    if errors:
        # An exit or a task's interruption goes first, or `except Exception` would swallow it.
        first, *others = sorted(errors, key=lambda each: isinstance(each, Exception))
        for other in others:
            text = "".join(traceback.format_exception_only(other)).rstrip()
            first.add_note(f"Another error of the same commit: {text}")
        raise first


class _Commit:
    """Replaces one connection's `run_and_clear_commit_hooks`, and gives that one item at a time."""

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self._connection = connection
        self._run_hooks = connection.run_and_clear_commit_hooks
        self.has_change: Callable[[], bool] = lambda: False

    def __call__(self) -> None:
        callbacks: list[Any] = self._connection.run_on_commit
        self._connection.run_on_commit = []
        call_all(callbacks, self._call)

    def _call(self, callback: Any) -> None:
        self._connection.run_on_commit = [callback]
        self._run_hooks()


def _commit_of(connection: Any) -> _Commit:
    commit = connection.run_and_clear_commit_hooks
    if not isinstance(commit, _Commit):
        commit = _Commit(connection)
        connection.run_and_clear_commit_hooks = commit
    return commit


class _SavepointsSoFar:
    """Contains the id of every savepoint that a connection has made. Django numbers them."""

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self._last: int = connection.savepoint_state

    def __contains__(self, savepoint_id: str) -> bool:
        return int(savepoint_id.rpartition("_x")[2]) <= self._last
