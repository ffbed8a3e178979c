"""Limits the CPU time for the index of values, which costs more than storing the executions.

An archive of ordinary size is always indexed. A very busy one is indexed once it is searched. A low
priority could not do this, because the process that indexes must also keep storing.
"""

import contextlib
import time
from collections.abc import Callable, Iterator

BASE_SHARE = 0.0025
"""Of one CPU. It indexes some hundreds of executions a second."""
SEARCHED_SHARE = 0.25
SEARCHED_S = 3_600.0
"""`SEARCHED_SHARE` applies for this long after a search by content."""
_MAX_SAVED_S = 0.25


class IndexBudget:
    """A budget that has no limit. It reads no clock, so it suits virtual time."""

    def note_search(self) -> None:
        """Note that the index is in use. Any thread may call this."""

    def renew(self, *, behind: bool) -> None:
        """Begin a change of the archive. `behind` says that more rows wait to be stored."""

    def remains(self) -> bool:
        """Return whether more indexing may begin."""
        return True

    @contextlib.contextmanager
    def spending(self) -> Iterator[None]:
        """Charge the CPU time of a `with` block."""
        yield


class TimedIndexBudget(IndexBudget):
    """A share of the time that passes."""

    def __init__(
        self,
        clock: Callable[[], float] = time.monotonic,
        cpu_clock: Callable[[], float] = time.thread_time,
    ) -> None:
        self._clock = clock
        self._cpu_clock = cpu_clock
        self._renewed_s = self._searched_until_s = clock()
        self._left_s = 0.0
        self._behind = False

    def note_search(self) -> None:
        self._searched_until_s = self._clock() + SEARCHED_S

    def renew(self, *, behind: bool) -> None:
        now_s = self._clock()
        share = SEARCHED_SHARE if now_s < self._searched_until_s else BASE_SHARE
        # The cap keeps a long idle time from paying for a burst that would hold up writes.
        self._left_s = min(self._left_s + share * (now_s - self._renewed_s), _MAX_SAVED_S)
        self._renewed_s = now_s
        self._behind = behind

    def remains(self) -> bool:
        return self._left_s > 0 and not self._behind

    @contextlib.contextmanager
    def spending(self) -> Iterator[None]:
        began_s = self._cpu_clock()
        yield
        # The cost is known only afterwards, so the balance may go negative until time repays it.
        self._left_s -= self._cpu_clock() - began_s
