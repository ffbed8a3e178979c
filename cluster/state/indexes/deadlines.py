"""The deadline of an execution, and the index in which the leader finds those that have passed."""

# Compiled with mypyc.

from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.schema.bounds import MAX_TIME_MS
from timeball.cluster.state.schema.durable import FOREVER_MS
from timeball.wheel import TimeBuckets


def counts_from_ms(execution: Execution) -> int:
    """Return the time from which an execution's deadline counts."""
    table = execution.table
    return (0 if table is None else table.deadline_from_ms) or execution.nominal_ms


def deadline_of(execution: Execution) -> int:
    """Return when an execution is to be cancelled; 0 if it has no deadline, or none that counts."""
    duration_ms: int = execution.job.options.deadline_ms
    # A cancelled execution is stopping already, and its clean-up has a time limit of its own.
    if not duration_ms or execution.cancel_requested or execution.finished_ms:
        return 0
    from_ms = counts_from_ms(execution)
    # `FOREVER_MS` marks an execution that waits for its turn, whose deadline has yet to start.
    return 0 if from_ms == FOREVER_MS else min(from_ms + duration_ms, MAX_TIME_MS)


class Deadlines:
    """The executions that have a `deadline_of`. It is derived from the records."""

    def __init__(self) -> None:
        # The indexed time is kept, because the record has already changed when it is removed.
        self.times: dict[Execution, int] = {}
        self.by_time: TimeBuckets[Execution] = TimeBuckets(1)

    def update(self, execution: Execution) -> None:
        """Call this after changing anything that `deadline_of` reads."""
        self.discard(execution)
        if at_ms := deadline_of(execution):
            self.times[execution] = at_ms
            self.by_time.add(at_ms, execution)

    def discard(self, execution: Execution) -> None:
        if at_ms := self.times.pop(execution, 0):
            self.by_time.discard(at_ms, execution)
