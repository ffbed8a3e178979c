"""Shows the callers of a directory that a slow start makes progress, so that they go on waiting."""

import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from timeball.client.runtime.directory_layout import START_LOCK

_EVERY_S = 1.0
_IMPORT_EVERY_S = 5.0
"""Imports take that long only while a virus scanner reads each file, or on a very busy machine."""


class StartProgress:
    """Touches `START_LOCK`, which needs no disk space. A start within a second does not."""

    def __init__(self, every_s: float = _EVERY_S) -> None:
        self._every_s = every_s
        self._next_s = time.monotonic() + self._every_s

    def note(self) -> None:
        """Record that a step of the start was done."""
        if time.monotonic() >= self._next_s:
            self._next_s = time.monotonic() + self._every_s
            with suppress(OSError):
                os.utime(START_LOCK)

    def end(self) -> None:
        """Ignore all later steps."""
        # The node goes on reading files, and each read calls `note`.
        self._next_s = float("inf")


class _ImportProgress(StartProgress):
    """A finder of modules that finds none."""

    def find_spec(self, *_: object, **_options: object) -> None:
        self.note()


@contextmanager
def imports_as_progress() -> Iterator[None]:
    """Count each import of the block as a step of the start."""
    finder = _ImportProgress(_IMPORT_EVERY_S)
    # Python asks finders in order until one succeeds, so only the first sees every import.
    sys.meta_path.insert(0, finder)
    try:
        yield
    finally:
        sys.meta_path.remove(finder)
