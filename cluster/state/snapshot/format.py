"""What a dump is made of: a header, and records of each kind as they lie in the stream.

`snapshot` writes them and `restore` reads them. Fields keep their places within a `VERSION`.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from timeball.cluster.state.model.records import (
    NOT_RECORDED,
    ExecutionState,
    JobState,
    Origin,
    Outcome,
)
from timeball.cluster.state.schema.create_result import CreateStatus
from timeball.cluster.state.schema.definitions import (
    AttemptError,
    Definition,
    Options,
    RetryPolicy,
    Timetable,
)
from timeball.cluster.state.schema.feature_levels import FIRST_LEVEL
from timeball.cluster.state.schema.operations import OccurrenceOutcome
from timeball.cluster.state.schema.results import Recorded
from timeball.cluster.state.schema.settings import ClusterSettings, QueueSettings

MAGIC = "timeball-state"
VERSION = 7
ENDED_JOB = -1
"""Stands for the nominal time where retention holds a job, not an execution."""

(
    HEADER,
    QUEUES,
    CONFIGURED,
    INSTRUCTED,
    JOBS,
    EXECUTIONS,
    FINISHED,
    DEAD,
    KEYS,
    REQUESTS,
    CLAIMS,
    END,
) = range(12)
RECEIPTS = 12

SECTION_LEVELS: Final[dict[int, int]] = {
    QUEUES: 1,
    CONFIGURED: 1,
    INSTRUCTED: 1,
    JOBS: 1,
    EXECUTIONS: 1,
    FINISHED: 1,
    DEAD: 1,
    KEYS: 1,
    REQUESTS: 1,
    CLAIMS: 1,
    RECEIPTS: 2,
}
"""The feature level from which a dump has each kind of record, in the order of the stream.

A new kind takes the next number after `END` and goes last here. The end chunk stays last."""


def sections_at(level: int) -> list[int]:
    """The kinds of record in a dump of a state at this feature level."""
    return [kind for kind, needed in SECTION_LEVELS.items() if needed <= level]


class Header(msgspec.Struct, array_like=True, frozen=True):
    """What the stream is, where in the log it stands, and what is no record.

    Its fields keep their places for ever, so that each release can tell which level it lacks.
    """

    magic: str
    version: int
    applied_index: int
    log_time_ms: int
    settings: ClusterSettings
    counters: tuple[int, ...]
    level: int = FIRST_LEVEL
    catch_up_us: int = 0


class QueueTotals(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A queue and its totals; its present counts follow from the records."""

    name: str
    created: int
    succeeded: int
    dead: int
    cancelled: int
    skipped: int


class ConfiguredRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The settings of a queue, as dumped."""

    name: str
    settings: QueueSettings
    version: int
    charged: int
    charged_ms: int


class InstructedRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What a worker is told, as dumped."""

    worker: str
    instruction: str
    since_ms: int


class AttemptRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """An attempt as dumped: the fields of `Attempt`; the snapshot writes them in this order."""

    token: int
    worker: str
    lease_ms: int
    claimed_ms: int
    started_ms: int
    finished_ms: int
    outcome: Outcome
    error: AttemptError | None
    number: int
    progress: bytes
    reserved: bool = False
    """Written only if true, which needs level 2."""


class ExecutionRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """An execution as dumped; the snapshot writes the same fields in the same order."""

    job: int
    nominal_ms: int
    due_ms: int
    sequence: int
    state: ExecutionState
    token: int
    attempts_used: int
    cancel_requested: bool
    finished_ms: int
    reason: str
    result: bytes
    attempts: list[AttemptRecord] | None


class RecurrenceRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """How far a recurring job has come, as dumped: the fields of `Recurrence`, less what derives
    from the executions."""

    timetable: Timetable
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
    history: list[OccurrenceOutcome]
    asked: dict[int, Origin]
    begun: dict[int, Definition]
    ran_early: list[tuple[int, int]] = []
    """Written only if there are any, which needs level 2."""


class HeldKey(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What a job's record does not tell of a key that it holds until it has ended."""

    within_queue: bool
    fingerprint: int
    nominal_ms: int


class KeyRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """An idempotency key with a window as dumped: the fields of `IdempotencyKey`."""

    name: str | tuple[str, str]
    since_ms: int
    fingerprint: int
    job: int
    nominal_ms: int
    window_ms: int


class CreatedRecord(msgspec.Struct, frozen=True, gc=False):
    """One job's answer as dumped: the fields of `Created`."""

    status: CreateStatus
    job: int
    nominal_ms: int


class RequestRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A remembered request as dumped: the fields of `RememberedRequest`."""

    key: str
    since_ms: int
    answer: list[CreatedRecord]
    of_trigger: bool = False


class ClaimRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A remembered claim as dumped: the fields of `RememberedClaim`."""

    key: str
    since_ms: int
    tokens: list[int]


class ReceiptRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A receipt as dumped: the fields of `Receipt`."""

    key: str
    since_ms: int
    recorded: Recorded


class JobRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A job as dumped, with the execution of a one-shot job."""

    id: int
    queue: str
    payload: bytes
    created_ms: int
    retry: RetryPolicy | None
    """None for the default, which most have."""
    priority: int
    partition_key: str
    timeout_ms: int
    idempotency_key: str
    state: JobState
    version: int
    options: Options | None
    """None for none, which most have."""
    held_key: HeldKey | None
    """How it holds its key, or held it, if until it has ended."""
    recurrence: RecurrenceRecord | None
    execution: ExecutionRecord | None
    delay_ms: int = NOT_RECORDED
    """Written only if it is recorded, which needs level 2."""


decode_frame = msgspec.msgpack.Decoder(tuple[int, msgspec.Raw]).decode
"""A chunk: its kind, and the rest."""
DECODERS: Final[dict[int, msgspec.msgpack.Decoder[Any]]] = {
    kind: msgspec.msgpack.Decoder(of)
    for kind, of in (
        (HEADER, Header),
        (QUEUES, list[QueueTotals]),
        (CONFIGURED, list[ConfiguredRecord]),
        (INSTRUCTED, list[InstructedRecord]),
        (JOBS, list[JobRecord]),
        (EXECUTIONS, list[ExecutionRecord]),
        (FINISHED, list[tuple[int, int, int]]),
        (DEAD, list[tuple[int, int]]),
        (KEYS, list[KeyRecord]),
        (REQUESTS, list[RequestRecord]),
        (CLAIMS, list[ClaimRecord]),
        (RECEIPTS, list[ReceiptRecord]),
        (END, list[int]),
    )
}
"""How the rest of a chunk is read, by its kind."""
