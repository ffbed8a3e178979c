"""The wall clock of a real node. It is read several times for each request, so this is compiled."""

# Compiled with mypyc.

from __future__ import annotations

import time


def wall_clock_ms() -> int:
    """The present, in epoch milliseconds."""
    return time.time_ns() // 1_000_000
