"""An attempt: one lease of an execution, and how it ended. `records` explains its layout."""

# Compiled with mypyc.

import enum
from typing import Any, Final

from mypy_extensions import mypyc_attr

from timeball.cluster.state.schema.definitions import AttemptError
from timeball.cluster.state.schema.layouts import layout, slots


class Outcome(enum.IntEnum):
    """How an attempt ended."""

    OPEN = 0
    SUCCEEDED = 1
    FAILED = 2
    LEASE_EXPIRED = 3
    TIMED_OUT = 4
    RELEASED = 5
    CANCELLED = 6
    SUSPENDED = 7  # feature level 7


UNCOUNTED: Final = (Outcome.RELEASED, Outcome.SUSPENDED)
"""The outcomes that use no attempt."""

# A module constant: reading an enum member from its class takes ten times as long.
_OPEN: Final = Outcome.OPEN

AttemptRecord: Any = layout(
    __name__,
    "AttemptRecord",
    ("token", "int"),
    ("worker", "str"),
    ("lease_ms", "int"),
    ("claimed_ms", "int"),
    ("started_ms", "int"),
    ("finished_ms", "int"),
    ("outcome", "Outcome"),
    ("error", "AttemptError | None"),
    ("number", "int"),
    ("progress", "bytes"),
    ("reserved", "bool", False),  # feature level 2
    ("output", "bytes", b""),  # feature level 4
)


@mypyc_attr(acyclic=True)
class Attempt:
    """One lease of an execution and its outcome. Times are log time in epoch ms (0: not yet).

    `claimed_ms` is when the worker may start: the time of the grant, or the due time if the
    execution was leased ahead. `number` counts from 1 and continues through releases and replays;
    only the latest attempts are kept. `error` is None unless the worker reported one, which keeps
    most attempts small. `progress` is the latest reported progress in MessagePack (b"": none).
    `reserved` means that the worker may buffer the lease (see `leases`). `output` is UTF-8.
    """

    __slots__ = slots(AttemptRecord)

    def __init__(
        self,
        token: int,
        worker: str,
        lease_ms: int,
        claimed_ms: int,
        number: int = 1,
        reserved: bool = False,
    ) -> None:
        self.token = token
        self.worker = worker
        self.lease_ms = lease_ms
        self.claimed_ms = claimed_ms
        self.started_ms = 0
        self.finished_ms = 0
        self.outcome = _OPEN
        self.error: AttemptError | None = None
        self.number = number
        self.progress = b""
        self.output = b""
        self.reserved = reserved

    def stored(self) -> tuple[Any, ...]:
        """Return the fields of an `AttemptRecord`, without trailing defaults."""
        fields: tuple[Any, ...] = (
            self.token,
            self.worker,
            self.lease_ms,
            self.claimed_ms,
            self.started_ms,
            self.finished_ms,
            self.outcome,
            self.error,
            self.number,
            self.progress,
        )
        # Here and in every `stored`, an unused field of a later feature level is left out. Nodes of
        # different releases then write the same bytes for the same state, and their digests agree.
        if len(self.output) > 0:
            return (*fields, self.reserved, self.output)
        return (*fields, True) if self.reserved else fields

    @staticmethod
    def from_record(record: AttemptRecord) -> Attempt:
        attempt = Attempt(record.token, record.worker, record.lease_ms, record.claimed_ms)
        attempt.started_ms = record.started_ms
        attempt.finished_ms = record.finished_ms
        attempt.outcome = record.outcome
        attempt.error = record.error
        attempt.number = record.number
        attempt.progress = record.progress
        attempt.reserved = record.reserved
        attempt.output = record.output
        return attempt

    def rewind(self, now_ms: int) -> None:
        """Set the log times that are later than `now_ms` back to it."""
        self.claimed_ms = min(self.claimed_ms, now_ms)
        self.started_ms = min(self.started_ms, now_ms)
        self.finished_ms = min(self.finished_ms, now_ms)
