"""Shows the callers of a directory that a slow start makes progress, so that they go on waiting."""

from __future__ import annotations

import os
import time
from contextlib import suppress

from timeball.client.runtime.directory_layout import START_LOCK

_EVERY_S = 1.0


class StartProgress:
    """Touches `START_LOCK`, which needs no disk space. A start within a second does not."""

    def __init__(self) -> None:
        self._next_s = time.monotonic() + _EVERY_S

    def note(self) -> None:
        """Record that a step of the start was done."""
        if time.monotonic() >= self._next_s:
            self._next_s = time.monotonic() + _EVERY_S
            with suppress(OSError):
                os.utime(START_LOCK)

    def end(self) -> None:
        """Ignore all later steps."""
        self._next_s = float("inf")
