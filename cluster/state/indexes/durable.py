"""What the store derives from the tables of unfinished executions."""

from __future__ import annotations

from heapq import heappush

from timeball.cluster.state.model.records import Execution


class DurableIndex:
    """Finds durable executions without a scan. It is rebuilt when a snapshot is loaded."""

    __slots__ = ("abandoned", "overdrawing", "suspended")

    def __init__(self) -> None:
        self.suspended = 0
        """How many executions are suspended."""
        self.abandoned: list[int] = []
        """A heap of the job ids of children to cancel. Some may have ended by themselves."""
        self.overdrawing: Execution | None = None
        """The execution whose table has `overdraws` set."""

    def add(self, execution: Execution) -> None:
        """Add an unfinished execution that was loaded with its table."""
        table = execution.table
        assert table is not None
        if table.suspended:
            self.suspended += 1
        if table.abandoned:
            heappush(self.abandoned, execution.job.id)
        if table.overdraws:
            self.overdrawing = execution
