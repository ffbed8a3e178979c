"""The snapshot format: a header, sections of records, and an end marker.

`writer` writes it and `loader` reads it. Fields keep their positions within a `VERSION`. The
layouts of jobs, executions and attempts are in `model.records`.
"""

from typing import Any, Final

import msgspec

from timeball.cluster.state.model.records import ExecutionRecord, JobRecord
from timeball.cluster.state.schema.create_result import CreateStatus
from timeball.cluster.state.schema.feature_levels import FIRST_LEVEL
from timeball.cluster.state.schema.results import Recorded
from timeball.cluster.state.schema.settings import (
    DEFAULT_BUDGET,
    Budget,
    ClusterSettings,
    QueueSettings,
)
from timeball.cluster.state.snapshot import sections
from timeball.cluster.state.snapshot.workflow_format import AnyWorkflowRecord

MAGIC = "timeball-state"
# The loader refuses any other version, so new content gets a feature level instead.
VERSION = 7
ENDED_JOB = -1
"""Replaces the nominal time in a retention record that refers to a job, not an execution."""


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
    key_forgotten_ms: int = 0
    """Likewise, with level 21."""

    def stored(self) -> tuple[object, ...]:
        """Return the fields that are written."""
        # Nodes of different releases must write the same bytes for the same state, because their
        # digests are compared. So a later field is left out while it is unused.
        fields = msgspec.structs.astuple(self)[:-2]
        if self.key_forgotten_ms:
            return (*fields, self.budget.stored(), self.key_forgotten_ms)
        if self.budget != DEFAULT_BUDGET:
            return (*fields, self.budget.stored())
        return fields


class QueueTotals(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A queue's totals. Its current counts are derived from the records."""

    name: str
    created: int
    succeeded: int
    dead: int
    cancelled: int
    skipped: int
    ended_jobs: int = 0
    """Written only if it is not 0, which needs level 21."""


class ConfiguredRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A queue's settings."""

    name: str
    settings: QueueSettings
    version: int
    charged: int
    charged_ms: int
    starts: list[tuple[int, int]] | None = None  # feature level 13; see `StartWindow`
    paused_ms: int = 0  # feature level 16
    keeps_failures: bool = False  # feature level 19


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
    merged_into: int = 0  # feature level 6
    app: str = ""  # feature level 23
    tenant_digest: int = 0  # feature level 23
    queue: str = ""  # feature level 24
    has_default_window: bool = False  # feature level 24


# Unlike the others, it is stored as a map. Making it an array would break existing snapshots.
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
    queue: str = ""  # feature level 24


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
        (sections.HEADER, Header),
        (sections.QUEUES, list[QueueTotals]),
        (sections.CONFIGURED, list[ConfiguredRecord]),
        (sections.JOBS, list[JobRecord]),
        (sections.EXECUTIONS, list[ExecutionRecord]),
        # These two list records that came earlier, in the order in which retention deletes them.
        (sections.FINISHED, list[tuple[int, int, int]]),
        (sections.DEAD, list[tuple[int, int]]),
        (sections.KEYS, list[KeyRecord]),
        (sections.REQUESTS, list[RequestRecord]),
        (sections.CLAIMS, list[ClaimRecord]),
        (sections.RECEIPTS, list[ReceiptRecord]),
        (sections.WORKFLOWS, list[AnyWorkflowRecord]),
        (sections.STAGED_LETTER, list[bytes]),
        (sections.END, list[int]),
    )
}
"""The decoder for each of the core's kinds of chunk."""
