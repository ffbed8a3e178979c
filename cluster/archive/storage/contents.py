"""Reads the searchable content of rows from their bodies, without the state's own classes.

The structs here name the leading fields of the records in `state.model.records`, by position.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain

import msgspec
from msgspec import Raw

from timeball.cluster.archive.rows import RETRIED, SKIPPED, Row
from timeball.cluster.search import hashing
from timeball.cluster.search.terms import Content, Matcher, names_of


class _Record(msgspec.Struct, array_like=True, frozen=True, gc=False):
    pass


class _Options(_Record, frozen=True):
    concurrency_key: str = ""
    requires: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()


class _Definition(_Record, frozen=True):
    version: int
    payload: bytes


class _Recurrence(_Record, frozen=True):
    timetable: Raw
    planned_ms: int
    passed_ms: int
    name: str
    made: int
    fired: int
    coalesced: int
    skipped: int
    missed: int
    ended: bool
    paused_ms: int
    pause_reason: str
    parked: str
    skip_to_ms: int
    history: Raw
    asked: Raw
    begun: dict[int, _Definition]


class _Error(_Record, frozen=True):
    error_type: str = ""
    message: str = ""


class _Attempt(_Record, frozen=True):
    token: int
    worker: str
    lease_ms: int
    claimed_ms: int
    started_ms: int
    finished_ms: int
    outcome: int
    error: _Error | None


class _Execution(_Record, frozen=True):
    job: int
    nominal_ms: int
    due_ms: int
    sequence: int
    state: int
    token: int
    attempts_used: int
    cancel_requested: bool
    finished_ms: int
    reason: str
    result: Raw
    attempts: list[_Attempt] | None


class _JobStart(_Record, frozen=True):
    id: int
    queue: str
    payload: bytes
    created_ms: int
    retry: Raw
    priority: int
    partition_key: str
    timeout_ms: int
    idempotency_key: str
    state: int
    version: int
    options: _Options | None


class _Job(_JobStart, frozen=True):
    held_key: Raw
    recurrence: _Recurrence | None
    execution: _Execution | None


class _Body(_Record, frozen=True):
    job: _JobStart


_decode_body = msgspec.msgpack.Decoder(_Body).decode
_decode_whole = msgspec.msgpack.Decoder(tuple[_Job, _Execution | None]).decode
_NO_OPTIONS = _Options()


def entries_of(rows: Sequence[Row]) -> hashing.Entries:
    """Return the index entries of the executions among a block's rows."""
    try:
        return _entries_of([row for row in rows if row.state <= SKIPPED])
    except msgspec.DecodeError:  # the block is stored all the same
        return hashing.UNINDEXED


def _entries_of(rows: list[Row]) -> hashing.Entries:
    jobs = [_decode_body(row.body).job for row in rows]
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
    places = matcher.narrow([row.job for row in rows], [row.body for row in rows])
    rows = [rows[at] for at in sorted(places)]
    size = sum([len(row.body) for row in rows])
    try:
        return [row for row in rows if matcher.matches(_content_of(row))], size
    except msgspec.DecodeError as error:  # it must not pass for damage to the file
        raise ValueError(f"invalid record: {error}") from error


def _content_of(row: Row) -> Content:
    job, execution = _decode_whole(row.body)
    execution = execution or job.execution
    assert execution is not None, "the row is an execution's"
    options, payload, schedule = job.options or _NO_OPTIONS, job.payload, ""
    if (recurrence := job.recurrence) is not None:
        schedule = recurrence.name
        payload = recurrence.begun.get(row.nominal_ms, job).payload
    names = names_of(row.queue, row.task, schedule, row.step[0] if row.step else 0)
    errors = filter(None, [one.error for one in execution.attempts or ()])
    return Content(
        row.job,
        row.nominal_ms,
        payload,
        job.idempotency_key,
        job.partition_key,
        options.concurrency_key,
        [*names, *options.tags],
        [text for error in errors for text in (error.error_type, error.message)],
    )
