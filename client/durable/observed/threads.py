"""The threads of a handler, and whether any of them still works while others wait."""

import threading
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from threading import Thread
from typing import NamedTuple

from timeball.client.durable.base.interface import Scope
from timeball.client.durable.observed import introspection
from timeball.client.handlers.context import ExecutionContext
from timeball.client.handlers.threads import HANDLER_THREADS, threads_of

_UNKNOWN_S = 5.0
"""How long a wait looks at a thread that may be a library's, and that may never end."""


class Blocked(NamedTuple):
    """The blocking call for which a thread waits."""

    names: Sequence[str]
    scope: Scope | None


class Threads:
    """The threads of one lease. Any of them may use it."""

    def __init__(self, context: ExecutionContext) -> None:
        self.blocked: dict[Thread, Blocked] = {}
        self._context = context
        self._callers: set[Thread] = set()
        self._since_s: float | None = None

    def note_caller(self) -> None:
        """Record that the current thread gets the outcome of a blocking call."""
        self._callers.add(threading.current_thread())

    @contextmanager
    def blocking(self, names: Sequence[str], scope: Scope | None) -> Iterator[None]:
        """Record that the current thread waits."""
        self.blocked[thread := threading.current_thread()] = Blocked(names, scope)
        try:
            yield
        finally:
            del self.blocked[thread]

    def are_working(self, waiting: Collection[Thread], scoped: Collection[object]) -> bool:
        """Whether a thread of the handler, other than `waiting`, can make progress.

        A thread is a branch of the handler if it has made a call, is in `scoped`, or belongs to a
        pool that the handler has started. Any other may be a library's, so it counts only at first.
        """
        context = self._context
        started = threads_of(context)
        # An async handler has no thread of its own, and its loop knows what it gives to a pool.
        if (own := HANDLER_THREADS.get(context)) is None:
            return any(x.is_alive() and x not in waiting for x in started) and self._is_early()
        branches = {own, *list(self._callers), *scoped}
        # A pool that is older than the handler may be running further branches, or other jobs.
        pools = {_pool_of(thread) for thread in waiting} - {""}
        shared = [x for x in threading.enumerate() if _pool_of(x) in pools] if pools else []
        others = {x for x in (*branches, *started, *shared) if isinstance(x, Thread)}
        for thread in others.difference(waiting):
            if thread.is_alive() and not introspection.waits_for_threads(thread):
                is_branch = thread in branches or (thread in started and _pool_of(thread) != "")
                if self._is_early() or is_branch:
                    return True
        return False

    def _is_early(self) -> bool:
        """The time starts once for the lease, so a library's thread delays only the first waits."""
        self._since_s = self._since_s or time.monotonic()
        return time.monotonic() < self._since_s + _UNKNOWN_S


def _pool_of(thread: Thread) -> str:
    """`ThreadPoolExecutor` names its threads after itself: "ThreadPoolExecutor-0_1"."""
    pool, _, number = thread.name.rpartition("_")
    return pool if number.isdigit() else ""
