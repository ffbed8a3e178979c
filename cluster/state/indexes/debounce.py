"""The unfinished debounced jobs, in one line per key. It is derived from the job records.

Only the first of a line may be leased, so the runs of one key never overlap. At most one job of a
line has never been leased: it is open, and further submits merge into it. A line is longer than two
only if dead letters were replayed. The table is sharded, as in `dedup`.
"""

# Compiled with mypyc.

from bisect import bisect_left, insort
from typing import Final

from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.schema.definitions import Options

_SHARDS: Final = 64
type LineName = tuple[str, str, bytes]


class _Line:
    __slots__ = ("executions", "newest")

    def __init__(self) -> None:
        self.executions: list[Execution] = []
        self.newest: Execution | None = None
        """The last one that joined the line before its first lease."""


class DebounceLines:
    """The executions of debounced jobs that have not ended."""

    def __init__(self) -> None:
        self._shards: list[dict[LineName, _Line]] = [{} for _ in range(_SHARDS)]
        self.count = 0

    def add(self, execution: Execution) -> None:
        name = line_name(execution.job.queue, execution.job.options)
        line = self._shard(name).setdefault(name, _Line())
        insort(line.executions, execution, key=_place)
        # A replayed dead letter joins the line too, but must keep its payload.
        if not execution.token:
            line.newest = execution
        self.count += 1

    def remove(self, execution: Execution) -> Execution | None:
        """Remove an execution that has ended. Return the one that is now first in its line."""
        name = line_name(execution.job.queue, execution.job.options)
        shard = self._shard(name)
        line = shard[name]
        del line.executions[bisect_left(line.executions, _place(execution), key=_place)]
        self.count -= 1
        if line.newest is execution:
            line.newest = None
        if line.executions:
            return line.executions[0]
        del shard[name]
        return None

    def has_line(self, queue: str, options: Options) -> bool:
        """Return whether an unfinished job has the key of these options."""
        name = line_name(queue, options)
        return name in self._shard(name)

    def find_open(self, queue: str, options: Options) -> Execution | None:
        """Return the execution that a submit with these options merges into, if there is one."""
        name = line_name(queue, options)
        line = self._shard(name).get(name)
        newest = None if line is None else line.newest
        # Even a released or retrying job takes no submit: its attempts must be repeats of each
        # other.
        return None if newest is None or newest.token else newest

    def blocker_of(self, execution: Execution) -> Execution | None:
        """Return the first in the line of an unfinished execution, if that is another one."""
        job = execution.job
        if not self.count or job.options.debounce is None:
            return None
        name = line_name(job.queue, job.options)
        first = self._shard(name)[name].executions[0]
        return None if first is execution else first

    def _shard(self, name: LineName) -> dict[LineName, _Line]:
        # One large dict would be resized all at once, on all nodes at the same entry.
        return self._shards[hash(name) % _SHARDS]


def line_name(queue: str, options: Options) -> LineName:
    """The concurrency key is part of the name, because a job's concurrency key cannot change."""
    assert options.debounce is not None
    return queue, options.concurrency_key, options.debounce.digest


def _place(execution: Execution) -> tuple[int, int]:
    # A replay gets a new sequence number, and so goes to the end. Those of one entry share it.
    return execution.sequence, execution.job.id
