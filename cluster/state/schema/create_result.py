"""The result for one job of a create. Every node builds one per job, so this is compiled."""

# Compiled with mypyc.

import enum
from typing import Final

from mypy_extensions import mypyc_attr


# Snapshots store these numbers with remembered requests, so none may be changed.
class CreateStatus(enum.IntEnum):
    """The outcome for one job of a `CreateJobs`."""

    CREATED = 0
    DUPLICATE = 1
    """The idempotency key is known with the same fingerprint; the first job is returned."""
    KEY_REUSED = 2
    """The idempotency key is known with another fingerprint; nothing was created."""
    FULL = 3
    """The cluster holds the maximum number of pending executions or of queues."""
    INVALID = 4
    """The definition exceeds the bounds of the state (see `bounds`); nothing was created."""
    REJECTED = 5
    """Like `DUPLICATE`, but the request asked for duplicates to be rejected."""
    KEYS_FULL = 6
    """The maximum number of keys is held until their jobs end; nothing was created."""
    TOO_MANY_REQUIREMENTS = 7
    """The queue's jobs already require the maximum number of distinct tag sets."""
    DRAINING = 8
    """The queue is draining; nothing was created."""
    NO_MEMORY = 9
    OVER_QUOTA = 10
    OVER_PENDING_SHARE = 11
    OVER_MEMORY_SHARE = 12
    """These four are as in `ChangeStatus`."""
    REQUEST_REUSED = 13
    """The request id is known with another checksum. This is the operation's only result."""
    MERGED = 14
    """The submit was merged into the job that waits with its debounce key, which is returned."""
    WINDOWS_FULL = 15
    """The queue has no room for another key with a window; nothing was created."""
    OVER_ARCHIVE_SHARE = 16
    """As in `ChangeStatus`."""


# `acyclic` keeps these from the garbage collector, which is safe as they refer to no record.
@mypyc_attr(acyclic=True)
class Created:
    """The result for one job: status, job id and first nominal time (0 if none)."""

    __slots__ = ("holder", "job", "nominal_ms", "queue", "status")

    def __init__(
        self, status: CreateStatus, job: int, nominal_ms: int, holder: int = 0, queue: str = ""
    ) -> None:
        self.holder: Final = holder
        """The first job of a key or request id that was reused. Only error messages need it."""
        self.queue: Final = queue
        """The queue that had no room. Only error messages need it."""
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
        # A remembered request keeps only these three, and its repeat must equal the first result.
        return self.status, self.job, self.nominal_ms
