"""Gives new TLS connections a bounded share of the event loop.

The reply to a client's first message takes most of a handshake's time: a key exchange and a
signature. A thousand of them in one loop iteration would outlast the election timeout.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from time import perf_counter

MIN_SLICE_S = 0.002
MAX_SLICE_S = 0.010
"""Handshakes get as much of an iteration as all other work has taken, within these bounds."""


class HandshakeQueue:
    """The handshakes that have not begun. The newest goes first.

    In order of arrival, a long queue would serve only clients that are about to give up, and every
    other program would wait for the whole burst.
    """

    def __init__(self) -> None:
        self._waiting: dict[Callable[[], None], None] = {}
        self._is_scheduled = False

    def add(self, begin: Callable[[], None]) -> None:
        """Call `begin` in its turn."""
        self._waiting[begin] = None
        self._schedule()

    def discard(self, begin: Callable[[], None]) -> None:
        """Forget the handshake of a client that has disconnected."""
        # Callers pass a bound method, which equals the one that they have added.
        self._waiting.pop(begin, None)

    def _schedule(self) -> None:
        if self._waiting and not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._run_slice, perf_counter())

    def _run_slice(self, scheduled_s: float) -> None:
        now_s = perf_counter()
        # The time since the slice was scheduled is what the loop's other work has taken.
        ends_s = now_s + min(max(now_s - scheduled_s, MIN_SLICE_S), MAX_SLICE_S)
        try:
            while self._waiting and now_s < ends_s:
                begin, _ = self._waiting.popitem()
                begin()
                now_s = perf_counter()
        finally:
            # This also runs if `begin` raises, or no handshake would ever begin again.
            self._is_scheduled = False
            self._schedule()
