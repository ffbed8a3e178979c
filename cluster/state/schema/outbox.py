"""What the cluster stores about the rows of applications' outbox tables (decision 0038)."""

from __future__ import annotations

from typing import Final

import msgspec

RELEASED_KEPT: Final = 10_000
"""How many released receipts are kept. Changing it needs a new feature level."""
MAX_KEY_CHARS: Final = 64


class RowReceipt(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a row has created. `id` is 0 if its key was released without having been held."""

    key: str
    id: int = 0
    status: int = 0
    """The `CreateStatus` of a job, or the `ChangeStatus` of a workflow."""
    nominal_ms: int = 0
    is_workflow: bool = False
    released_index: int = 0
    """The index of the entry that released it; 0 while it is held."""
