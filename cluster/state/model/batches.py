"""How many jobs a batch job may share its call with (decision 0049).

A call that loses its worker or times out does not say which of its jobs is to blame. So each such
attempt makes the job's next batch smaller, and only an attempt that had a call to itself counts.
A job that has only one attempt gets no next batch.
"""

# Compiled with mypyc.

from math import isqrt
from typing import Final

from timeball.cluster.state.model.attempts import Attempt, Outcome
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.run_facts import may_repeat

_LOST: Final = (Outcome.LEASE_EXPIRED, Outcome.TIMED_OUT)
_LOSSES_UNTIL_ALONE: Final = 2


def batch_size(execution: Execution) -> int:
    """Return the most jobs in the call of its next or current attempt; 1 for any other job."""
    batch = execution.job.options.batch
    if batch is None:
        return 1
    if execution.tries is None:
        return batch.size
    losses = len(lost_attempts(execution))
    if losses >= _LOSSES_UNTIL_ALONE:
        return 1
    # Most lost workers have nothing to do with their jobs, so the first step keeps some of the
    # throughput.
    return isqrt(batch.size) if losses else batch.size


def lost_attempts(execution: Execution) -> list[Attempt]:
    """Return the attempts that have made its batches smaller."""
    # No counter stores the losses. Whatever drops old attempts must keep these, or the batch would
    # grow again and its losses would never count.
    return [one for one in execution.attempts if one.outcome in _LOST][:_LOSSES_UNTIL_ALONE]


def refund_if_shared(execution: Execution, level: int) -> None:
    """Do not count an attempt that is about to be lost, if another job may be to blame."""
    # Call this before the attempt is closed, so that the size is that of the call that was lost.
    if batch_size(execution) > 1 and may_repeat(execution, level):
        execution.attempts_used = max(execution.attempts_used - 1, 0)
