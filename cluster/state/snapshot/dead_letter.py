"""One dead execution with its job, in the form in which `ReplayArchived` carries it."""

from contextlib import suppress
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from timeball.cluster.state.indexes.idempotency_keys import IdempotencyKey
from timeball.cluster.state.model.previous_success import previous_success_of
from timeball.cluster.state.model.records import (
    Execution,
    ExecutionState,
    Job,
    JobRecord,
    JobState,
    Origin,
    RecurrenceRecord,
)
from timeball.cluster.state.model.run_facts import definition_of, options_of, origin_of
from timeball.cluster.state.model.transitions import STOPPED
from timeball.cluster.state.schema.definitions import Definition
from timeball.cluster.state.schema.durable import Parent
from timeball.cluster.state.snapshot.job_loader import JobLoader


class _Record(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """`job.execution` is set for a recurring job too. The state ACTIVE means "it is in memory"."""

    job: JobRecord
    origin: Origin = Origin.TIMETABLE
    definition: Definition | None = None
    previous_success_ms: int | None = None  # feature level 18


class DeadLetter(NamedTuple):
    """A decoded letter. Its job holds no execution, and neither is in any index."""

    execution: Execution
    held_key: IdempotencyKey | None
    origin: Origin
    definition: Definition | None
    """What an occurrence of a recurring job ran with; None for a one-shot job."""
    previous_success_ms: int | None


class Related(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A child or a workflow step that a replay needs. With neither value, it was in memory."""

    job: int
    nominal_ms: int
    record: bytes = b""
    """Its record, if it is a dead letter in the archive."""
    result: tuple[Parent, bytes] | None = None
    """Its call and its result, if it was replayed on its own and has succeeded."""


class Family(msgspec.Struct, frozen=True, gc=False):
    """A letter's record (b"": it is in memory), with what it needs. Parents precede children."""

    record: bytes
    related: list[Related]


_FAMILY_START = b"\x82"
"""A family is a map of two fields, and a record is an array."""
_decode = msgspec.msgpack.Decoder(_Record).decode


def decode_family(encoded: bytes) -> Family:
    """Decode a family. Anything else is taken for the record of a letter that needs nothing."""
    if encoded.startswith(_FAMILY_START):
        # This runs in a rule, which must not raise. `decode_letter` then refuses the bytes.
        with suppress(ValueError):
            return msgspec.msgpack.decode(encoded, type=Family)
    return Family(encoded, [])


def encode_letter(record: JobRecord, execution: Execution, ended: Job | None) -> bytes:
    """Encode an archived dead execution.

    `ended` is the final state of a recurring job that has left memory too, and otherwise None.
    """
    if record.recurrence is None:
        return msgspec.msgpack.encode(_Record(record))
    ran = definition_of(execution)
    definition = Definition(ran.version, ran.payload, ran.retry, ran.priority, ran.timeout_ms)
    definition = definition.with_options(options_of(execution))
    if ended is None:
        # The replay uses the job that is in memory, so its payload and history need not be logged.
        recurrence = replace(record.recurrence, history=[], asked={}, begun={}, previous={})
        record = replace(record, state=JobState.ACTIVE, payload=b"", recurrence=recurrence)
    else:
        record = _as_ended(record, ended)
    letter = _Record(record, origin_of(execution), definition, previous_success_of(execution))
    return msgspec.msgpack.encode(letter)


def _as_ended(record: JobRecord, job: Job) -> JobRecord:
    # The run's own row has the job as it was at that time, and it may have been edited since.
    fields = {name: getattr(job.recurrence, name) for name in RecurrenceRecord.__struct_fields__}
    if fields["backfills"] is not None:
        fields["backfills"] = fields["backfills"].stored()
    return replace(
        record,
        payload=job.payload,
        retry=job.retry,
        priority=job.priority,
        timeout_ms=job.timeout_ms,
        version=job.version,
        options=job.options,
        state=JobState.COMPLETED if job.state is JobState.ACTIVE else job.state,
        recurrence=replace(RecurrenceRecord(**fields), ended=True, asked={}, begun={}, previous={}),
    )


def decode_letter(
    encoded: bytes, job_id: int, nominal_ms: int, index: int, *, or_stopped: bool = False
) -> DeadLetter | None:
    """Decode the letter with this identity; None if a snapshot with it would not load."""
    # A child or step that ran out of time is cancelled or skipped, and resumes with its parent.
    states = (ExecutionState.DEAD, *(STOPPED if or_stopped else ()))
    try:
        record = _decode(encoded)
        job = record.job
        dead = record.job.execution
        if (
            dead is None
            or (job.id, dead.job, dead.nominal_ms) != (job_id, job_id, nominal_ms)
            or dead.state not in states
            or (job.recurrence is None) is not (record.definition is None)
        ):
            return None
        # The record becomes a part of the state. If it failed the loader's checks, no later
        # snapshot could be loaded.
        execution, key = JobLoader().load_alone(job, index)
    except ValueError:
        return None
    return DeadLetter(execution, key, record.origin, record.definition, record.previous_success_ms)
