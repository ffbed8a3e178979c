"""Counts the leader's memory for the keys of unfinished jobs toward the budget.

The leader keeps a partition or a lane for each key with due jobs, and for each task and set of
limits that those use. Any unfinished job may come due, and every node must count the same, so each
such *kind* of job is charged while it has an unfinished execution. A million jobs of one customer
pay once, and jobs without a key pay nothing.

A queue's `max_bytes` leaves keys out, because operators have chosen it for the sizes of their jobs.
"""

# Compiled with mypyc.

from typing import Final

from mypy_extensions import mypyc_attr

from timeball.cluster.state.indexes.memory import MemoryAccount
from timeball.cluster.state.model.counts import QueueCounts
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.schema.definitions import Options

PARTITION_BYTES: Final = 700
CONCURRENCY_KEY_BYTES: Final = 1_100
LANE_BYTES: Final = 2_500
"""The sizes of a kind, with its entry here. A lane is for limits, a batch, or a second key."""
MAX_KEY_BYTES: Final = LANE_BYTES


@mypyc_attr(acyclic=True)
class _Kind:
    __slots__ = ("counts", "executions", "name", "size")

    def __init__(self, name: object, counts: QueueCounts, size: int) -> None:
        self.name: Final = name
        self.counts: Final = counts
        self.size: Final = size
        self.executions = 0


class KeyCosts:
    """The kinds of the unfinished executions that have a key. Nothing here is stored."""

    def __init__(self, memory: MemoryAccount) -> None:
        self._memory = memory
        self._by_name: dict[object, _Kind] = {}
        self.kinds: dict[Execution, _Kind] = {}
        """Where each execution is counted. Its job may change before it is removed."""

    def growth(self, queue: str, partition_key: str, options: Options) -> int:
        """Return what the key of a new job would add."""
        size = key_bytes(partition_key, options)
        return 0 if not size or _name_of(queue, partition_key, options) in self._by_name else size

    def add(self, execution: Execution, counts: QueueCounts) -> None:
        """Count an unfinished execution, and charge its queue if it is the first of its kind."""
        job = execution.job
        options = job.options
        if not (job.partition or options.concurrency_key or options.limits or options.batch):
            return
        name = _name_of(job.queue, job.partition, options)
        kind = self._by_name.get(name)
        if kind is None:
            size = key_bytes(job.partition, options)
            # A limit or a batch without a key has one lane for all its jobs, which is not charged.
            if not size:
                return
            kind = self._by_name[name] = _Kind(name, counts, size)
            counts.key_size += size
            self._memory.jobs += size
        kind.executions += 1
        self.kinds[execution] = kind

    def discard(self, execution: Execution) -> None:
        kind = self.kinds.pop(execution, None)
        if kind is None:
            return
        kind.executions -= 1
        if not kind.executions:
            del self._by_name[kind.name]
            kind.counts.key_size -= kind.size
            self._memory.jobs -= kind.size
        if not self.kinds:  # deleting from a dict does not shrink it
            self.kinds.clear()
            self._by_name.clear()


def key_bytes(partition_key: str, options: Options) -> int:
    """Return the size of a job's kind; 0 if it has no key."""
    if options.batch is not None and options.batch.key:
        return LANE_BYTES
    for use in options.limits:
        if use.key or partition_key or options.concurrency_key:
            return LANE_BYTES
    if options.concurrency_key:
        return LANE_BYTES if partition_key else CONCURRENCY_KEY_BYTES
    return PARTITION_BYTES if partition_key else 0


def _name_of(queue: str, partition_key: str, options: Options) -> object:
    # The task and the tags count, because the leader files jobs by what a worker needs for them.
    name = (queue, partition_key, options.concurrency_key, options.task, options.requires)
    if not options.limits and options.batch is None:
        return name
    # Costs are left out: they may differ for each job, and those jobs still share a lane.
    return name, options.batch, tuple([(use.limit, use.key) for use in options.limits])
