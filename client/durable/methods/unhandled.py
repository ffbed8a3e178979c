"""Tells the cluster which failed calls a task has died of, so that a retry makes them again.

The cluster takes each new checkpoint as a sign that the task has handled the failures before it.
But another branch may have made that call before the task saw them, and only the worker knows.
"""

import math
from collections.abc import Collection
from itertools import takewhile

from timeball.client.durable.errors import ChildFailed
from timeball.client.durable.record.calls import DurableCall
from timeball.client.durable.record.table import CheckpointTable
from timeball.client.handlers.error_groups import leaves
from timeball.client.messages.internal_records import ENQUEUED, is_internal


class UnhandledCalls:
    """The children and awaited jobs to whose outcomes no later call can be a reaction."""

    def __init__(self, table: CheckpointTable) -> None:
        self._table = table
        self._unfinished: set[str] = set()
        self._ended: set[str] = set()
        """Those that have ended since the task last made a call."""

    def note_call(self, call: DurableCall) -> None:
        self._ended.clear()
        if call.kind == "call":
            self._unfinished.add(call.name)

    def note_end(self, call: DurableCall) -> None:
        if call.name in self._unfinished:
            self._unfinished.discard(call.name)
            self._ended.add(call.name)

    def after(self, error: BaseException) -> list[str]:
        """Return those that a checkpoint hides, if `error` is the failure of one of them."""
        stored = self._table.stored
        fatal = {each.name if isinstance(each, ChildFailed) else None for each in leaves(error)}
        # A task that has reacted before it raises may have undone its other steps.
        if _ends_with_changes(stored) or not fatal <= self._ended:
            return []
        calls = [stored[name] for name in sorted(self._unfinished | self._ended) if name in stored]
        # The call that the task has died of may be its reaction to the failures before that call.
        first_ms = min((call.created_ms for call in calls if call.name in fatal), default=math.inf)
        # The cluster retries the failures after the last checkpoint anyway. It needs no record of
        # them, which would make a node of 0.25.0 keep the task's last stream items.
        last_ms = max((x.created_ms or x.end_ms for x in list(stored.values())), default=0)
        return [x.name for x in calls if x.status == "failed" and first_ms <= x.end_ms <= last_ms]


def _ends_with_changes(names: Collection[str]) -> bool:
    """Whether an enqueue or another change is stored after the last call."""
    return any(x.startswith(ENQUEUED) for x in takewhile(is_internal, reversed(list(names))))
