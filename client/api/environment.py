"""Defaults that a worker takes from its client, so that the virtual cluster can replace them."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple

GATHER_MS = 2
"""The default time for which a worker collects reports into one batch."""


def wall_ms() -> int:
    """Read the wall clock, in epoch milliseconds."""
    return time.time_ns() // 1_000_000


class Environment(NamedTuple):
    """A worker's wall clock, report batching time, and hook for work outside the event loop.

    The worker enters `elsewhere` around each handler that runs in a thread or a process, because
    the event loop cannot see that work.
    """

    wall_clock_ms: Callable[[], int] = wall_ms
    gather_ms: int = GATHER_MS
    elsewhere: Callable[[], AbstractContextManager[None]] = nullcontext


Surroundings = Environment
"""The released name, which matches the `surroundings` argument of `Client`."""
