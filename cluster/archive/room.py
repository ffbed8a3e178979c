"""Refuses new jobs before the archive is full of records that it may not delete.

The rest of the size limit is for the jobs that were accepted already. The leader goes by its own
archive. `storage.retention` says which records these are.
"""

from timeball.cluster.archive.interface import Archive
from timeball.cluster.state.schema import operations

WARNING_PCT = 60
NEW_WORK_PCT = 80

_WRAPPERS = (operations.Audited, operations.Idempotent, operations.Scoped)
_REMEDIES = (operations.PutJob, operations.RaiseBarrier, operations.StageLetter)
"""The new work of a deploy, an erase and a replay, which an operator needs to make room."""


def is_full(archive: Archive) -> bool:
    """Return whether a leader with this archive refuses new jobs."""
    return archive.fullness_pct >= NEW_WORK_PCT


def refuses(archive: Archive, operation: operations.Operation) -> bool:
    """Return whether a leader with this archive refuses an operation."""
    if not (is_full(archive) and operation.is_new_work()):
        return False
    while isinstance(operation, _WRAPPERS) and operation.operation is not None:
        operation = operation.operation
    if isinstance(operation, operations.UploadGraph):
        return operation.follows is None  # else it is part of an accepted job's completion
    return not isinstance(operation, _REMEDIES)


def describe(archive: Archive) -> str:
    """Say how full an archive is, and what to do."""
    return (
        f"dead letters and the history of queues with --archive-keep fill {archive.fullness_pct} % "
        f"of it, and a leader refuses new jobs from {NEW_WORK_PCT} %. Retry or purge dead letters, "
        "shorten --archive-keep or set --archive-max-size for the largest queue, raise "
        "`max_bytes` under [archive], or enlarge a disk that has less room than that"
    )
