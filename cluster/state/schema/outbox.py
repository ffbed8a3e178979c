"""What the cluster stores about the rows of applications' outbox tables (decision 0038)."""

from typing import Final

import msgspec

RELEASED_KEPT: Final = 10_000
"""How many released receipts are kept. Changing it needs a new feature level."""
MAX_KEY_CHARS: Final = 64
SCHEDULE_ROW: Final = -1
"""The `id` in the receipt of a row that changes a schedule."""


class NamedChange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The named job that a row puts or cancels."""

    name: str
    queue: str
    seen: tuple[int, int] | None = None
    """Its id and version when the row was written: (0, 0) if there was none, None if unknown."""
    spared_ms: int | None = None
    """As in `CancelJobs`. From feature level 22, `caller` takes its place."""
    own_job: int = 0
    """The job of this name, if it belongs to the caller's task; see `PutJob`."""
    caller: tuple[int, int] | None = None
    """The run of this name that has written the row (level 22)."""


class RowReceipt(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a row has created. `id` is 0 if its key was released without having been held."""

    key: str
    id: int = 0
    status: int = 0
    """The `CreateStatus` of a job, or the `ChangeStatus` of a workflow or schedule."""
    nominal_ms: int = 0
    is_workflow: bool = False
    released_index: int = 0
    """The index of the entry that released it; 0 while it is held."""
