"""What the store derives from the tables of unfinished executions."""

from __future__ import annotations

from heapq import heappush

from timeball.cluster.state.model.records import Execution, Job


class DurableIndex:
    """Finds durable executions without a scan. It is rebuilt when a snapshot is loaded."""

    __slots__ = ("_by_key", "abandoned", "overdrawing", "suspended")

    def __init__(self) -> None:
        self.suspended = 0
        """How many executions are suspended."""
        self.abandoned: list[int] = []
        """A heap of the job ids of children to cancel. Some may have ended by themselves."""
        self.overdrawing: Execution | None = None
        """The execution whose table has `overdraws` set."""
        self._by_key: dict[str, dict[int, Job]] = {}

    def add(self, execution: Execution) -> None:
        """Add an unfinished execution that has a table."""
        job, table = execution.job, execution.table
        assert table is not None
        if job.idempotency_key and job.recurrence is None:
            self._by_key.setdefault(job.idempotency_key, {})[job.id] = job
        if table.suspended:
            self.suspended += 1
        if table.abandoned:
            heappush(self.abandoned, job.id)
        if table.overdraws:
            self.overdrawing = execution

    def remove(self, execution: Execution) -> None:
        """Remove an execution that has ended."""
        job = execution.job
        if job.idempotency_key and job.recurrence is None:
            jobs = self._by_key[job.idempotency_key]
            del jobs[job.id]
            if not jobs:
                del self._by_key[job.idempotency_key]
        if self.overdrawing is execution:
            self.overdrawing = None

    def with_key(self, key: str, queue: str) -> Job | None:
        """Return the newest job that was submitted with a key, even if its window has passed.

        If `queue` is not "", the job must be in it.
        """
        jobs = [job for job in self._by_key.get(key, {}).values() if queue in ("", job.queue)]
        return max(jobs, key=lambda job: job.id, default=None)
