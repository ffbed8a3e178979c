"""The memory budget as the log and snapshots store it (decision 0037)."""

from __future__ import annotations

from typing import Final

import msgspec

from timeball.cluster.state.schema.limits import MAX_SETTING


class Budget(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How large the state may be, and how much of the room for new work one queue may take."""

    max_bytes: int = 0
    """0 means no limit."""
    queue_share_pct: int = 90
    node: str = ""
    """The node whose memory decided `max_bytes`; "" if a setting did."""

    def is_valid(self) -> bool:
        """Check the limits."""
        return 0 <= self.max_bytes <= MAX_SETTING and 0 < self.queue_share_pct <= 100


DEFAULT_BUDGET: Final = Budget()
