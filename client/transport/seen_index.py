"""The highest log index that a client has seen, which read-your-writes depends on."""

from __future__ import annotations

import threading

from timeball.client.transport.scopes import PerProcess


class SeenIndex:
    """A position that only rises, unless the cluster is replaced; safe to share between threads."""

    def __init__(self) -> None:
        self.value = 0
        self._locks = PerProcess(threading.Lock)

    def advance(self, index: int) -> None:
        """Record the position of a response."""
        if index > self.value:
            with self._locks.get():
                self.value = max(self.value, index)

    def confirm(self, index: int, seen_before: int) -> None:
        """Record the position of a strong read.

        If that is below what was seen before the request, the URLs now lead to another log (a
        new `timeball dev`, a recovered cluster), and reads must stop waiting for the old one.
        """
        if 0 < index < seen_before:
            with self._locks.get():
                self.value = index
