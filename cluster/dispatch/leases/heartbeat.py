"""What dispatch answers the holder of a lease."""

from __future__ import annotations

from typing import Literal

import msgspec


class Heartbeat(msgspec.Struct, frozen=True):
    """The answer to one heartbeat; see the protocol for what each verdict means."""

    verdict: Literal["extended", "cancel_requested", "lost", "finished", "unknown"]
    lease_remaining_ms: int = 0
    instruction: str | None = None
    """What the lease's worker is told."""
    wanted: bool = False
    """Whether the execution is buffered while a claim of another worker waits for it."""
