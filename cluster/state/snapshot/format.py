"""The snapshot format: a header, sections of records, and an end marker.

`writer` writes it and `loader` reads it. Fields keep their positions within a `VERSION`. The
layouts of jobs, executions and attempts are in `model.records`.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from timeball.cluster.state.model.records import ExecutionRecord, JobRecord
from timeball.cluster.state.schema.api_keys import ApiKey
from timeball.cluster.state.schema.budget import DEFAULT_BUDGET, Budget
from timeball.cluster.state.schema.create_result import CreateStatus
from timeball.cluster.state.schema.declarations import Declaration
from timeball.cluster.state.schema.feature_levels import FIRST_LEVEL
from timeball.cluster.state.schema.results import Recorded
from timeball.cluster.state.schema.settings import ClusterSettings, QueueSettings
from timeball.cluster.state.snapshot.workflow_format import AnyWorkflowRecord

MAGIC = "timeball-state"
VERSION = 7
ENDED_JOB = -1
"""Replaces the nominal time in a retention record that refers to a job, not an execution."""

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
API_KEYS = 13
WORKFLOWS = 14
DECLARATIONS = 15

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
    API_KEYS: 3,
    WORKFLOWS: 4,
    DECLARATIONS: 4,
}
"""The feature level that introduced each kind of record, in stream order.

A new kind takes the next unused number and goes last here. The end chunk stays last in the stream.
"""


def sections_at(level: int) -> list[int]:
    """Return the kinds of record in a snapshot at this feature level."""
    return [kind for kind, needed in SECTION_LEVELS.items() if needed <= level]


class Header(msgspec.Struct, array_like=True, frozen=True):
    """The format version, the log position, and all state that is not a record.

    Its fields never move, so every release can report which feature level it lacks.
    """

    magic: str
    version: int
    applied_index: int
    log_time_ms: int
    settings: ClusterSettings
    counters: tuple[int, ...]
    level: int = FIRST_LEVEL
    catch_up_us: int = 0
    budget: Budget = DEFAULT_BUDGET
    """Written only if it is not the default, which needs level 5."""

    def stored(self) -> tuple[object, ...]:
        """Return the fields that are written."""
        fields = msgspec.structs.astuple(self)
        return fields[:-1] if self.budget == DEFAULT_BUDGET else fields


class QueueTotals(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A queue's totals. Its current counts are derived from the records."""

    name: str
    created: int
    succeeded: int
    dead: int
    cancelled: int
    skipped: int


class ConfiguredRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A queue's settings."""

    name: str
    settings: QueueSettings
    version: int
    charged: int
    charged_ms: int


class InstructedRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A worker's instruction."""

    worker: str
    instruction: str
    since_ms: int


class KeyRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The fields of an `IdempotencyKey` with a window."""

    name: str | tuple[str, str]
    since_ms: int
    fingerprint: int
    job: int
    nominal_ms: int
    window_ms: int


class CreatedRecord(msgspec.Struct, frozen=True, gc=False):
    """The fields of `Created`."""

    status: CreateStatus
    job: int
    nominal_ms: int


class RequestRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The fields of `RememberedRequest`."""

    key: str
    since_ms: int
    answer: list[CreatedRecord]
    of_trigger: bool = False
    checksum: int = 0


class ClaimRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The fields of `RememberedClaim`."""

    key: str
    since_ms: int
    tokens: list[int]


class ReceiptRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The fields of `Receipt`."""

    key: str
    since_ms: int
    recorded: Recorded


decode_frame = msgspec.msgpack.Decoder(tuple[int, msgspec.Raw]).decode
"""Splits a chunk into its kind and its undecoded content."""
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
        (API_KEYS, list[ApiKey]),
        (WORKFLOWS, list[AnyWorkflowRecord]),
        (DECLARATIONS, list[Declaration]),
        (END, list[int]),
    )
}
"""The decoder for each kind of chunk."""
