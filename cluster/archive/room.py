"""Decides which queues have used up their share of the archive, and so take no new jobs.

A queue *keeps* the records that the archive may not delete; `storage.retention` says which these
are. It may keep four fifths of the room that the others leave. The rest is for other queues, and
for the jobs that were accepted already. The leader goes by its own archive.
"""

from collections.abc import Mapping, Sequence

from timeball.cluster.state.schema import operations

WARNING_PCT = 60
SHARE_PCT = 80
REMEDY = (
    "retry or purge that queue's dead letters, shorten its --archive-keep or set its"
    " --archive-max-size, raise `max_bytes` under [archive], or enlarge a disk that has less room"
    " than that"
)

_WRAPPERS = (operations.Audited, operations.Idempotent)
_CREATES = (operations.CreateWorkflow, operations.SendOrStart, operations.SendRow)


def full_queues(kept: Mapping[str, int], capacity: int) -> list[str]:
    """Return the queues that keep their whole share. "" has the bytes that belong to none."""
    share = capacity * SHARE_PCT // 100
    # Accepted jobs may take a queue far beyond its share. That must not close the others, so the
    # excess does not count, and each has an equal part of the last fifth in any case.
    total = sum(min(size, share) for size in kept.values())
    reserved = (capacity - share) // max(len(kept), 1)
    full = []
    for queue, size in sorted(kept.items()):
        left_by_others = capacity - (total - min(size, share))
        if queue and size >= max(left_by_others * SHARE_PCT // 100, reserved):
            full.append(queue)
    return full


def refusing(full: Sequence[str], operation: operations.AnyOperation) -> operations.AnyOperation:
    """Return an operation so that it creates no new job in the `full` queues."""
    inner = operation
    while isinstance(inner, _WRAPPERS) and inner.operation is not None:
        inner = inner.operation
    if isinstance(inner, operations.CreateJobs):
        full = sorted({job.queue for job in inner.jobs}.intersection(full))
    elif not isinstance(inner, _CREATES):
        return operation
    return operations.WithFullArchive(tuple(full), operation) if full else operation


def describe(fullness_pct: int, largest_queue: str, full: Sequence[str]) -> str:
    """Say how full an archive is, which queue is the cause, and what to do."""
    most = f", and queue {largest_queue!r} has the most" if largest_queue else ""
    effect = f"of a queue that has {SHARE_PCT} % of the room that the others leave"
    if full:
        effect = f"of queue {full[0]!r}"
    if len(full) > 1:
        effect += f" and {len(full) - 1:,} more"
    return (
        f"dead letters and the history of queues with --archive-keep fill {fullness_pct} % of it"
        f"{most}. As leader, it refuses the new jobs {effect}. To make room, {REMEDY}"
    )
