"""The checks that an entry must pass before it is applied. A node halts at one that fails."""

# Compiled with mypyc.

from __future__ import annotations

from timeball.cluster.state.schema import limits
from timeball.cluster.state.schema.feature_levels import SUPPORTED_LEVEL
from timeball.cluster.state.schema.operations import (
    NUMBERED_PER_ENTRY,
    Claim,
    CreateJobs,
    Entry,
    RaiseLevel,
)


def check_level(index: int, entry: Entry, level: int, supported: int) -> str | None:
    """Return why an entry cannot be applied at this feature level or by this release, if so.

    An operation above the cluster's level is a bug in its proposer. Newer releases could apply it
    and older ones could not, so all of them halt.
    """
    for operation in entry.operations:
        # At the highest level every operation that could be decoded is allowed.
        needed = level if level >= SUPPORTED_LEVEL else operation.required_level()
        if needed > level:
            return (
                f"entry {index}: {type(operation).__name__} needs feature level {needed}; the"
                f" cluster is at level {level}, and this release supports level {supported}"
            )
        if (
            isinstance(operation, RaiseLevel)
            and operation.current == level
            and operation.level > supported
        ):
            return (
                f"entry {index} raises the cluster to feature level {operation.level}; this"
                f" release supports level {supported}: upgrade this node"
            )
    return None


def check_limits(index: int, entry: Entry) -> str | None:
    """Return why an entry of known operations cannot be applied, if so."""
    if entry.log_time_ms > limits.MAX_TIME_MS:
        return f"entry {index}: log time {entry.log_time_ms} is beyond the year 9999"
    created = claimed = 0
    for operation in entry.operations:
        if isinstance(operation, CreateJobs):
            created += len(operation.jobs)
        elif isinstance(operation, Claim):
            claimed += len(operation.executions)
    if max(created, claimed) > NUMBERED_PER_ENTRY:
        return (
            f"entry {index} creates {created} jobs and {claimed} leases;"
            f" the limit is {NUMBERED_PER_ENTRY} of each per entry"
        )
    return None
