"""Rebuilds jobs and executions from rows, so that they are rendered like those in memory."""

from __future__ import annotations

import msgspec
from msgspec.structs import asdict, replace

from timeball.cluster.archive.interface import Archived
from timeball.cluster.archive.rows import Row
from timeball.cluster.state.model.records import Attempt, Execution, Job, Recurrence
from timeball.cluster.state.schema.defaults import DEFAULT_POLICY, NO_OPTIONS
from timeball.cluster.state.snapshot.format import AttemptRecord, ExecutionRecord, JobRecord

_decode = msgspec.msgpack.Decoder(tuple[JobRecord, ExecutionRecord | None]).decode


def job_of(row: Row) -> Job:
    """Rebuild the job of any row."""
    return _job(_decode(row.body)[0], row.finished_ms)


def archived(row: Row) -> Archived:
    """Rebuild an execution. No time in it is later than the row's, which follows a time repair."""
    job_record, record = _decode(row.body)
    record = record or job_record.execution
    assert record is not None, "the row is an execution's"
    job = _job(job_record, row.finished_ms)
    execution = Execution(job, record.nominal_ms, record.due_ms, record.sequence, record.state)
    execution.attempts_used = record.attempts_used
    execution.cancel_requested = record.cancel_requested
    execution.finished_ms = row.finished_ms
    execution.reason = record.reason
    execution.result = record.result
    if record.attempts:
        attempts = tuple([_attempt(one, row.finished_ms) for one in record.attempts])
        execution.tries = attempts[0] if len(attempts) == 1 else attempts
    return Archived(execution, row.position, replace(job_record, execution=record), row.step)


def _job(record: JobRecord, latest_ms: int) -> Job:
    """The job refers to no execution: compiled records in a cycle would never be freed."""
    recurrence = record.recurrence
    job = Job(
        record.id,
        record.queue,
        record.payload,
        min(record.created_ms, latest_ms),
        record.retry or DEFAULT_POLICY,
        record.priority,
        record.partition_key,
        record.timeout_ms,
        record.idempotency_key,
        {},
        None if recurrence is None else Recurrence(**asdict(recurrence)),
        record.options or NO_OPTIONS,
    )
    job.state, job.version, job.delay_ms = record.state, record.version, record.delay_ms
    return job


def _attempt(record: AttemptRecord, latest_ms: int) -> Attempt:
    attempt = Attempt(record.token, record.worker, record.lease_ms, record.claimed_ms)
    for name, value in asdict(record).items():
        setattr(attempt, name, value)
    if record.finished_ms > latest_ms:
        attempt.claimed_ms = min(record.claimed_ms, latest_ms)
        attempt.started_ms = min(record.started_ms, latest_ms)
        attempt.finished_ms = latest_ms
    return attempt
