"""The running totals of the state's size, and the thresholds of its budget.

    used / budget
      50 %   retention removes finished records early
      60 %   monitoring warns
      80 %   new work is refused; jobs that wait for a retry lose their error details
     100 %   large results of workflow steps, and progress, are refused

Sizes come from `model.sizes`, so they are equal on every node and after a snapshot is loaded.
"""

# Compiled with mypyc.

from typing import Final

from timeball.cluster.state.model.counts import QueueCounts
from timeball.cluster.state.model.sizes import Usage, add_usage
from timeball.cluster.state.schema.bounds import MAX_SETTING
from timeball.cluster.state.schema.settings import DEFAULT_BUDGET, Budget

RETENTION_PCT: Final = 50
WARNING_PCT: Final = 60
NEW_WORK_PCT: Final = 80
KEYS_WARNING_PCT: Final = 30
"""Idempotency keys are reported from this part on. No worker can drain them, so that is early."""
RULES_PART: Final = 8
BULK_PART: Final = 16
"""Notification rules and bulk actions may take the budget divided by these. Retention cannot remove
them, so with its own parts they must stay below `NEW_WORK_PCT`."""
AUDIT_PART: Final = 32
"""The audit log may take the budget divided by this. The growth of the rest does not shrink it."""
REQUESTS_PART: Final = 16
"""Retention leaves the budget divided by this to the request ids of creates."""
_DEBT_PART: Final = 6
"""Debts up to the budget divided by this do not count against new work."""


class MemoryAccount:
    """The bytes that each part of the state takes."""

    def __init__(self) -> None:
        self.jobs = 0
        """Unfinished executions with their jobs, and schedules."""
        self.finished = 0
        self.dead = 0
        self.workflows = 0
        self.other = 0
        """Keys, request ids, queues, declarations and the like, as of the latest entry's end."""
        self.debt = 0
        """The part of `jobs` that executions have stored beyond the limits of their queues."""
        self.held: dict[str, Usage] = {}
        """What drafts and running workflows hold, by the queue of each step."""
        self.budget = DEFAULT_BUDGET
        self.limit = self.new_work_limit = self.retention_limit = self.share_pct = 0
        self.retention_budget = 0
        """What retention divides among finished records: `limit`, or less in a directory."""
        self.pressure_limit = 0
        """Beyond it, memory is short. It is the `retention_limit` of the whole budget."""
        self.set_budget(DEFAULT_BUDGET)

    def set_budget(self, budget: Budget) -> None:
        self.budget = budget
        # A budget of 0 means no limit.
        self.limit = budget.max_bytes or MAX_SETTING
        self.new_work_limit = self.limit * NEW_WORK_PCT // 100
        self.pressure_limit = self.limit * RETENTION_PCT // 100
        # A directory has a smaller budget for retention, so that only a backlog makes it large.
        self.retention_budget = budget.retention_bytes or self.limit
        self.retention_limit = self.retention_budget * RETENTION_PCT // 100
        self.share_pct = budget.queue_share_pct

    @property
    def used(self) -> int:
        """The size of the whole state."""
        return self.jobs + self.finished + self.dead + self.workflows + self.other

    @property
    def free(self) -> int:
        """The room for new work. The debts of a full queue must not take that of the others."""
        return self.new_work_limit - self.used + min(self.debt, self.limit // _DEBT_PART)

    @property
    def has_room_for_debts(self) -> bool:
        """Whether a full queue can grow further without stopping the new work of the others."""
        is_uncounted = self.debt < self.limit // _DEBT_PART and self.used < self.limit
        return is_uncounted or self.used < self.pressure_limit

    def fits(self, size: int) -> bool:
        """Return whether work in progress may grow by this much."""
        # Accepted work may use the part that is closed to new work, so that a full cluster drains.
        return self.used + size <= self.limit

    def are_many_keys(self, size: int) -> bool:
        """Return whether idempotency keys of this total size are reported."""
        return size * 100 >= self.limit * KEYS_WARNING_PCT

    def count_held(self, usage: dict[str, Usage], one: int) -> None:
        """Add (1) or remove (-1) what a draft or a running workflow holds."""
        for queue, of_queue in usage.items():
            add_usage(self.held, queue, one * of_queue.jobs, one * of_queue.size)

    def of_queue(self, queue: str, counts: QueueCounts | None) -> Usage:
        """Return a queue's part of the backlog, and the size of its unfinished work."""
        usage = Usage(0, 0) if counts is None else Usage(counts.scheduled, counts.size)
        # Waiting steps have no job yet, but are counted now, because their release cannot be
        # refused.
        held = self.held.get(queue)
        if held is not None:
            usage.jobs += held.jobs
            usage.size += held.size
        return usage
