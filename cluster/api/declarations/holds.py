"""When each declaration in effect was last confirmed by a worker. Only the leader knows this."""

from __future__ import annotations

import asyncio

from timeball.cluster.state.schema.declarations import MAX_DECLARATIONS

HOLD_S = 120
"""How long a declaration withstands superseded ones after its last confirmation."""


class Holds:
    """Confirmation times by job name. A new leader treats every declaration as just confirmed."""

    def __init__(self) -> None:
        self._term = -1
        self._since_s = 0.0
        self._confirmed_s: dict[str, float] = {}

    def enter(self, term: int) -> None:
        """Call this first in each request. It forgets what an earlier term saw."""
        if term != self._term or len(self._confirmed_s) > 2 * MAX_DECLARATIONS:
            self._term, self._since_s = term, _now_s()
            self._confirmed_s.clear()

    def confirm(self, name: str) -> None:
        """Record that live code agrees with the declaration in effect."""
        self._confirmed_s[name] = _now_s()

    def is_held(self, name: str) -> bool:
        """Whether code that agrees with the declaration in effect may still be running."""
        return _now_s() - self._confirmed_s.get(name, self._since_s) < HOLD_S


def _now_s() -> float:
    return asyncio.get_running_loop().time()
