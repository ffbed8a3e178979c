"""Warns if a notebook has defined a task again, while the worker of `start` runs the earlier code.

A notebook shows a thread's output under the cell that has started the thread. So the warning comes
from the cell that enqueues: when it waits for a job, or else from a timer that it has started. Only
for other jobs, such as those of a schedule, does it come from the worker's thread.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from timeball.client.runtime.later import soon_or_at_exit
from timeball.client.runtime.running import calling_execution
from timeball.client.tasks.running import DEFINED_IN_CELLS
from timeball.client.transport import guards

log = logging.getLogger("timeball.worker")

_CELL_S = 1.0
"""A cell that defines tasks reaches its `start` within this time."""


class OldCodeCheck:
    """Watches the tasks of one worker. An enqueue is warned once for each new definition."""

    def __init__(self, app: str, tasks: Iterable[str]) -> None:
        self._app = app
        self._tasks = frozenset(tasks)
        self._has_enqueued = False
        """Whether an enqueue is yet to be warned."""
        self._has_warned_in_worker = False

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Notice the enqueues and waits during the block, which is the worker's life."""
        guards.BEFORE_ENQUEUE.append(self._note_enqueue)
        guards.BEFORE_WAIT.append(self._warn_of_enqueue)
        try:
            yield
        finally:
            guards.BEFORE_ENQUEUE.remove(self._note_enqueue)
            guards.BEFORE_WAIT.remove(self._warn_of_enqueue)
            self._tasks = frozenset()  # for the timers that are left

    def note_jobs(self) -> None:
        """Call this in the worker's event loop when it has received jobs."""
        if not self._has_warned_in_worker and self._outdated():
            asyncio.get_running_loop().call_later(_CELL_S, self._warn_in_worker)

    def _outdated(self) -> frozenset[str]:
        # The copy is needed because a cell's thread may be adding to the set.
        return self._tasks.intersection(DEFINED_IN_CELLS.get(self._app, set()).copy())

    def _note_enqueue(self) -> None:
        # A job's own enqueue comes from no cell, so its warning would appear in the wrong one.
        if not self._has_enqueued and self._outdated() and calling_execution() is None:
            self._has_enqueued = True
            soon_or_at_exit(self._warn_of_enqueue, _CELL_S)

    def _warn_of_enqueue(self) -> None:
        if not self._has_enqueued or calling_execution() is not None:
            return
        names = self._outdated()
        DEFINED_IN_CELLS.get(self._app, set()).difference_update(names)
        self._has_enqueued = False
        if names:
            _warn(names)

    def _warn_in_worker(self) -> None:
        names = self._outdated()
        if names and not (self._has_warned_in_worker or self._has_enqueued):
            self._has_warned_in_worker = True
            _warn(names)


def _warn(names: frozenset[str]) -> None:
    log.warning(
        "task %r has been defined again, but the worker still runs its old code; call "
        "app.running().start() again",
        min(names),
    )
