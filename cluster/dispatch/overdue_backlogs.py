"""Keeps one task's overdue backlog from delaying other work while a new leader loads it.

The buckets are loaded oldest first, and loading a job costs some twenty times as much as passing
it. So only the first jobs of each task are loaded in their turn. The rest are set aside, in their
order, until the buckets have been read. Their queues then take turns, so that a small backlog does
not wait for a large one.
"""

# Compiled with mypyc.

from collections import deque
from typing import Final

from timeball.cluster.state.model.records import Execution, ExecutionState, Job

PASSED_PER_LOADED: Final = 20
_SCHEDULED: Final = ExecutionState.SCHEDULED


class OverdueBacklogs:
    """The overdue executions that are loaded last."""

    def __init__(self, first: int) -> None:
        self._first = first
        """How many of a task are loaded in their turn."""
        self._counts: dict[tuple[str, str], int] = {}
        """By queue and task."""
        self.set_aside: Final[dict[tuple[str, bool], deque[Execution]]] = {}
        """By queue, and whether they have `hold_key`. No value is empty."""

    def sets_aside(self, record: Execution | Job, now_ms: int) -> bool:
        """Keep a record for later if it belongs to a backlog, and return whether it does."""
        if not isinstance(record, Execution) or record.due_ms > now_ms:
            return False
        job = record.job
        # A schedule's catch-up is decided once the buckets are read.
        if job.recurrence is not None or record.state is not _SCHEDULED:
            return False
        task = job.queue, job.options.task
        count = self._counts.get(task, 0)
        if count < self._first:
            self._counts[task] = count + 1
            return False
        name = job.queue, bool(job.options.hold_key)
        backlog = self.set_aside.get(name)
        if backlog is None:
            backlog = self.set_aside[name] = deque()
        backlog.append(record)
        return True

    def ordered_queues(self) -> set[str]:
        """Return the queues in which the first job of a held key may be among them."""
        return {queue for queue, is_ordered in self.set_aside if is_ordered}

    def take(self, most: int) -> list[Execution]:
        """Return the next of them. Call it only when the buckets have been read."""
        taken: list[Execution] = []
        while self.set_aside and len(taken) < most:
            name = next(iter(self.set_aside))
            backlog = self.set_aside.pop(name)
            taken += [backlog.popleft() for _ in range(min(most - len(taken), len(backlog)))]
            if backlog:
                self.set_aside[name] = backlog
        if not self.set_aside:
            self._counts.clear()
        return taken
