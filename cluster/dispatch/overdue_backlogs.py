"""Keeps one task's overdue backlog from delaying other work while a new leader loads it.

The buckets are loaded oldest first, and loading a job costs some twenty times as much as passing
it. So only the first jobs of each task are loaded in their turn. The rest are set aside, in their
order, until the buckets have been read.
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
        self.set_aside: Final[deque[Execution]] = deque()

    def sets_aside(self, record: Execution | Job, now_ms: int) -> bool:
        """Keep a record for later if it belongs to a backlog, and return whether it does."""
        if not isinstance(record, Execution) or record.due_ms > now_ms:
            return False
        job = record.job
        # The order of a key, and a schedule's catch-up, are decided once the buckets are read.
        is_needed = job.recurrence is not None or job.options.concurrency_key
        if is_needed or record.state is not _SCHEDULED:
            return False
        task = job.queue, job.options.task
        count = self._counts.get(task, 0)
        if count < self._first:
            self._counts[task] = count + 1
            return False
        self.set_aside.append(record)
        return True

    def take(self, most: int) -> list[Execution]:
        """Return the next of them. Call it only when the buckets have been read."""
        taken = [self.set_aside.popleft() for _ in range(min(most, len(self.set_aside)))]
        if not self.set_aside:
            self._counts.clear()
        return taken
