"""The results of the declarations of the past second, which the rest of a fleet gets too.

Each worker confirms all its tasks, schedules and queues every 15 s. Checking them for each worker
would cost the product of workers and tasks. One check a second is enough to keep them held.
"""

import asyncio
from collections import deque
from typing import Final, NamedTuple

from timeball.client.messages import DeclarationResult

REUSED_S: Final = 1.0
_MAX_KEPT: Final = 16


class Reconciled(NamedTuple):
    """What a declaration has done, and the tasks whose missing workers it asks for."""

    results: list[DeclarationResult]
    changes: tuple[int, ...]
    """The counts of changes before it. The results hold only while those stay the same."""
    watched: frozenset[str] = frozenset()
    schedules: frozenset[str] | None = None
    """The names of the program's schedules, if the request has declared those."""


class RecentDeclarations:
    """A key has a request's body. Keys are compared, because hashing one takes much longer."""

    def __init__(self) -> None:
        # The virtual test cluster turns this off. It tracks what each worker confirms, and a reused
        # result confirms nothing.
        self.is_enabled = True
        self._kept: deque[tuple[float, object, Reconciled]] = deque(maxlen=_MAX_KEPT)

    def find(self, key: object) -> Reconciled | None:
        """Return the latest result, if it is recent."""
        now_s = asyncio.get_running_loop().time()
        while self._kept and self._kept[0][0] <= now_s:
            self._kept.popleft()
        # A key is added again when `changes` has outdated its result, so the newest one counts.
        for _, kept_key, reconciled in reversed(self._kept):
            if kept_key == key:
                # The caller must still compare `changes`, and confirm that this node leads.
                return reconciled
        return None

    def add(self, key: object, reconciled: Reconciled) -> None:
        """Keep a result, which must not be changed afterwards."""
        if self.is_enabled:
            self._kept.append((asyncio.get_running_loop().time() + REUSED_S, key, reconciled))
