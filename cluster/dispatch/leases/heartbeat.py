"""The result of a heartbeat."""

from __future__ import annotations

from typing import Literal

import msgspec


class Heartbeat(msgspec.Struct, frozen=True):
    """The result of one heartbeat. The protocol reference defines each `verdict`."""

    verdict: Literal["extended", "cancel_requested", "lost", "finished", "unknown"]
    lease_remaining_ms: int = 0
    instruction: str | None = None
    """The pending instruction for the lease's worker, if any."""
    wanted: bool = False
    """Whether the execution is buffered while a claim of another worker waits for it."""
