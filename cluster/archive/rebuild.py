"""Rebuilds jobs and executions from rows, so that they are rendered like those in memory.

A repair of log time changes only a row's `finished_ms`. The times in its body are set back here.
A rebuilt job refers to no execution: compiled records in a cycle would never be freed.
"""

from __future__ import annotations

from msgspec.structs import replace

from timeball.cluster.archive.interface import Archived
from timeball.cluster.archive.rows import Row
from timeball.cluster.archive.storage.contents import decode_body
from timeball.cluster.state.model.records import Execution, Job


def job_of(row: Row) -> Job:
    """Rebuild the job of any row."""
    job = Job.from_record(decode_body(row.body)[0])
    job.rewind(row.finished_ms)
    return job


def archived(row: Row) -> Archived:
    """Rebuild an execution with its job."""
    job_record, record = decode_body(row.body)
    record = record or job_record.execution
    assert record is not None, "the row is an execution's"
    execution = Execution.from_record(record, Job.from_record(job_record))
    if execution.finished_ms > row.finished_ms:
        execution.job.rewind(row.finished_ms)
        execution.rewind(row.finished_ms)
    return Archived(execution, row.position, replace(job_record, execution=record), row.step)
