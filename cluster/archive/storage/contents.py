"""Reads the searchable content of rows from their bodies."""

from collections.abc import Sequence
from itertools import chain

import msgspec

from timeball.cluster.archive.rows import RETRIED, SKIPPED, Row
from timeball.cluster.search import hashing
from timeball.cluster.search.terms import Content, Matcher, names_of
from timeball.cluster.state.model.records import ExecutionRecord, JobRecord
from timeball.cluster.state.schema.defaults import NO_OPTIONS

decode_body = msgspec.msgpack.Decoder(tuple[JobRecord, ExecutionRecord | None]).decode
"""Decodes the job of a row, and its execution unless the job holds that."""


def entries_of(rows: Sequence[Row]) -> hashing.Entries:
    """Return the index entries of the executions among a block's rows."""
    try:
        # States above `SKIPPED` mark records of workflows and ended jobs, which are no executions.
        return _entries_of([row for row in rows if row.state <= SKIPPED])
    except msgspec.DecodeError:  # the block is stored all the same
        return hashing.UNINDEXED


def _entries_of(rows: list[Row]) -> hashing.Entries:
    jobs = [decode_body(row.body)[0] for row in rows]
    # Only these rows have names, errors or an earlier payload that their job does not show.
    # Building the full content of every row would cost too much.
    others = [
        _content_of(row)
        for row in rows
        if row.step
        or row.recurring
        or row.failed_attempts
        or row.error_type
        or row.message
        or RETRIED in row.labels
    ]
    labels = {job.idempotency_key for job in jobs} | {job.partition_key for job in jobs}
    labels.update([job.tenant for job in jobs])
    for options in filter(None, {job.options for job in jobs}):
        labels.update(options.tags, [options.concurrency_key])
    labels.update([row.queue for row in rows])
    for task in {row.task for row in rows}:
        labels.update(names_of("", task))
    for content in others:
        labels.update(content.names)
    payloads = [job.payload for job in jobs]
    payloads += {content.payload for content in others}.difference(payloads) if others else ()
    return hashing.entries_of(payloads, labels, chain.from_iterable(c.errors for c in others))


def select(rows: list[Row], matcher: Matcher) -> tuple[list[Row], int]:
    """Return the executions that match, and the size of those that had to be decoded."""
    # `narrow` searches the encoded bytes. It may keep too many rows, but never too few.
    places = matcher.narrow([row.job for row in rows], [row.body for row in rows])
    rows = [rows[at] for at in sorted(places)]
    size = sum([len(row.body) for row in rows])
    try:
        return [row for row in rows if matcher.matches(_content_of(row))], size
    except msgspec.DecodeError as error:  # it must not pass for damage to the file
        raise ValueError(f"invalid record: {error}") from error


def _content_of(row: Row) -> Content:
    job, execution = decode_body(row.body)
    execution = execution or job.execution
    assert execution is not None, "the row is an execution's"
    options = job.options or NO_OPTIONS
    payload = job.payload
    schedule = ""
    tags = options.tags
    if (recurrence := job.recurrence) is not None:
        schedule = recurrence.name
        # A run that began before its schedule was edited keeps the payload that it had.
        if (kept := recurrence.begun.get(row.nominal_ms)) is not None:
            payload = kept.payload
            tags = tags if kept.task is None else kept.tags
    names = names_of(row.queue, row.task, schedule, row.step[0] if row.step else 0)
    errors = filter(None, [one.error for one in execution.attempts or ()])
    return Content(
        job=row.job,
        nominal_ms=row.nominal_ms,
        payload=payload,
        idempotency_key=job.idempotency_key,
        partition_key=job.partition_key,
        concurrency_key=options.concurrency_key,
        names=[*names, *tags],
        errors=[text for error in errors for text in (error.error_type, error.message)],
        queue=row.queue,
        tenant=job.tenant,
    )
