"""Names the task whose runs fill a limit while they wait for a message.

If the message never comes, such runs never end, so "let jobs finish" would be no remedy. A long
wait may also be intended. They are therefore reported only when a limit is near.
"""

import shlex
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from timeball.cluster.state.indexes.memory import WARNING_PCT
from timeball.cluster.state.queries import StateReader
from timeball.cluster.state.schema.settings import DEFAULT_QUEUE_SETTINGS

NEAR_PCT: Final = 75
"""A share of `max_pending` or a quota. One queue alone is refused from 90 % of `max_pending`."""
_NOTABLE_PART: Final = 10
"""Runs that take less than a limit divided by this are not the cause."""
_SAMPLE: Final = 20
"""The size of a task's runs is estimated from this many of its oldest, and of its newest."""


class WaitingRuns(NamedTuple):
    """The runs of one task that wait for a message."""

    size: int
    runs: int
    queue: str
    task: str

    def describe(self) -> str:
        """Return sentences with the task, the count and the remedy, without the last full stop."""
        runs, wait = ("1 run", "waits") if self.runs == 1 else (f"{self.runs:,} runs", "wait")
        of_task = f" of the task {self.task}" if self.task else ""
        filters = shlex.join(["--queue", self.queue, "--task", self.task])
        return (
            f"{runs}{of_task} in queue {self.queue} {wait} for a message. Give `receive` a"
            " `timeout`, and cancel those that will get none, as with"
            f" `timeball job cancel {filters} --state suspended --created-before 90d`"
        )


def filling_memory(state: StateReader) -> WaitingRuns | None:
    """Return the largest group, if the memory budget is near and such runs are a cause."""
    memory = state.memory
    if memory.used * 100 < memory.limit * WARNING_PCT:
        return None
    groups = list(_groups(state))
    # `size` is the first field, so `max` compares by it.
    return max(groups) if sum(x.size for x in groups) * _NOTABLE_PART >= memory.limit else None


def filling_queues(state: StateReader) -> Iterator[WaitingRuns]:
    """Yield the same for each queue that is near its quota, or its share of a cluster's limit."""
    memory = state.memory
    by_queue = dict[str, list[WaitingRuns]]()
    for group in _groups(state):
        by_queue.setdefault(group.queue, []).append(group)
    for queue, groups in by_queue.items():
        configured = state.configured.get(queue)
        quota = DEFAULT_QUEUE_SETTINGS if configured is None else configured.settings
        used = memory.of_queue(queue, state.queues.get(queue))
        max_jobs = quota.max_pending or state.settings.max_pending * memory.share_pct // 100
        max_bytes = quota.max_bytes or memory.new_work_limit * memory.share_pct // 100
        # Without a limit of its own, a queue's share depends on the whole cluster's backlog.
        jobs = used.jobs if quota.max_pending else state.backlog
        if _fills(sum(x.runs for x in groups), jobs, max_jobs):
            yield max(groups, key=lambda group: group.runs)
        elif _fills(sum(x.size for x in groups), used.size, max_bytes):
            yield max(groups)


def _fills(waiting: int, used: int, limit: int) -> bool:
    return used * 100 >= limit * NEAR_PCT and waiting * _NOTABLE_PART >= limit


def _groups(state: StateReader) -> Iterator[WaitingRuns]:
    for (queue, task), runs in state.durable.receiving.items():
        # A task may have very many such runs, and this runs in the event loop.
        sizes = [one.size for order in (runs, reversed(runs)) for one in islice(order, _SAMPLE)]
        yield WaitingRuns(sum(sizes) * len(runs) // len(sizes), len(runs), queue, task)
