"""One attempt is one start: the cluster refunds no attempt of a job that has only one.

A worker applies the rule to the jobs that it interrupts, because only it knows which have begun.
"""

# Compiled with mypyc.

from __future__ import annotations

from timeball.cluster.state.model.records import Execution, retry_of
from timeball.cluster.state.schema import feature_levels


def may_repeat(execution: Execution, level: int) -> bool:
    """Whether an execution whose handler has run may run again without using an attempt."""
    if level < feature_levels.ONLY_STARTS or retry_of(execution).max_attempts > 1:
        return True
    # A durable run only replays what it has stored.
    return execution.table is not None and len(execution.table.checkpoints) > 0
