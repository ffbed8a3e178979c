"""The verdict on one job of a create. Every node makes one for each job, so it is compiled."""

# Compiled with mypyc.

from __future__ import annotations

import enum
from typing import Final

from mypy_extensions import mypyc_attr


class CreateStatus(enum.IntEnum):
    """What became of one job of a `CreateJobs`."""

    CREATED = 0
    DUPLICATE = 1
    """The idempotency key is known with the same fingerprint: the first job again."""
    KEY_REUSED = 2
    """The idempotency key is known with another fingerprint; nothing was created."""
    FULL = 3
    """The cluster holds as many pending executions, or queues, as it may."""
    INVALID = 4
    """The definition is beyond the limits of the state (see `limits`); nothing was created."""
    REJECTED = 5
    """As `DUPLICATE`, but the request wants none: the job that has the key."""
    KEYS_FULL = 6
    """As many keys are held until their jobs end as may be; nothing was created."""
    TOO_MANY_REQUIREMENTS = 7
    """The jobs of the queue require as many different sets of tags as they may."""
    DRAINING = 8
    """The queue is draining; nothing was created."""


@mypyc_attr(acyclic=True)
class Created:
    """One job's answer: its status, job id and first nominal time (0 when none)."""

    __slots__ = ("job", "nominal_ms", "status")

    def __init__(self, status: CreateStatus, job: int, nominal_ms: int) -> None:
        self.status: Final = status
        self.job: Final = job
        self.nominal_ms: Final = nominal_ms

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Created) and self._fields() == other._fields()

    def __hash__(self) -> int:
        return hash(self._fields())

    def __repr__(self) -> str:
        return f"Created{self._fields()!r}"

    def _fields(self) -> tuple[CreateStatus, int, int]:
        return self.status, self.job, self.nominal_ms
