"""Contains the failures of everything that a node only derives from its state.

Only consensus and the state machine may halt a node, because only they can lose or change data.
Every node applies the same entries, so a bug in a derived view would otherwise halt all of them at
once. A view that fails is dropped and rebuilt instead, and the failure is logged, counted and shown
in the attention list.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from timeball.cluster.raft.interface import Replica
from timeball.cluster.raft.members import Members
from timeball.cluster.raft.observer import Applied, Observer
from timeball.cluster.state.machine import ApplyResult

_log = logging.getLogger(__name__)

ARCHIVE: Final = "archive"
DISPATCH: Final = "dispatch"
EVENTS: Final = "event log"
HEALTH: Final = "schedule health"
METRICS: Final = "metrics"
NOTIFICATIONS: Final = "notifications"
MEMBER_LIST: Final = "member list"
SEARCH: Final = "search index"
WAITERS: Final = "waiting requests"
VIEWS: Final = (
    ARCHIVE,
    DISPATCH,
    EVENTS,
    HEALTH,
    METRICS,
    NOTIFICATIONS,
    MEMBER_LIST,
    SEARCH,
    WAITERS,
)

SHOWN_S: Final = 3_600.0
"""How long after its latest failure a view needs attention."""
LOG_INTERVAL_S: Final = 60.0
"""A view that fails at every entry logs this often."""
RETRY_S: Final = 1.0
"""The pause before a rebuild that has failed is tried again."""


class StateObserver(Observer):
    """An observer of the node's own state machine, which gets the effects of each entry."""

    def on_applied(self, index: int, term: int, entry: bytes, applied: Applied) -> None:  # noqa: ARG002
        assert isinstance(applied, ApplyResult), "the node's own state machine applied it"
        self.on_entry(index, applied)

    def on_entry(self, index: int, applied: ApplyResult) -> None:
        """An entry was applied; see `Observer.on_applied`."""


@dataclass
class Failures:
    """The failures of one view since the node started."""

    count: int = 0
    error_type: str = ""
    """Of the latest. Its message may contain any queue's data, so only the log has that."""
    at_s: float = float("-inf")
    logged_s: float = float("-inf")


class DerivedViews:
    """The failures of one node's views. `clock` is monotonic, in seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self.failures = {view: Failures() for view in VIEWS}
        self._retrying: set[Callable[[], None]] = set()

    def failed(self, view: str, error: Exception, drop: Callable[[], None] | None = None) -> None:
        """Report a failure, and call `drop`, until it succeeds, to discard what was derived."""
        failures = self.failures[view]
        now_s = self._clock()
        failures.count += 1
        failures.error_type = type(error).__name__
        failures.at_s = now_s
        if now_s - failures.logged_s >= LOG_INTERVAL_S:
            failures.logged_s = now_s
            _log.error("derived view failed and will be rebuilt: %s", view, exc_info=error)
        # A `drop` that has failed already has a timer. Each further failure would add another.
        if drop is not None and drop not in self._retrying:
            self._drop(view, drop)

    def _drop(self, view: str, drop: Callable[[], None]) -> None:
        self._retrying.discard(drop)
        try:
            drop()
        except Exception as error:  # noqa: BLE001 — the view would stay stale
            self.failed(view, error)
            self._retrying.add(drop)
            asyncio.get_running_loop().call_later(RETRY_S, self._drop, view, drop)

    @contextmanager
    def guard(self, view: str, drop: Callable[[], None] | None = None) -> Iterator[None]:
        """End the block at an exception, and pass it to `failed`."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 — no bug in a view may stop the node
            self.failed(view, error, drop)

    def observe(self, replica: Replica, view: str, observer: Observer) -> None:
        """Add an observer whose exceptions call its `on_failed` instead of halting the node."""
        replica.add_observer(_Contained(self, replica, view, observer))

    def problems(self) -> list[str]:
        return [
            f"a bug ({failures.error_type}) made it drop and rebuild its {view} "
            f"{'once' if failures.count == 1 else f'{failures.count:,} times'}; no job is lost: "
            "report the traceback in its log"
            for view, failures in self.failures.items()
            if self._clock() - failures.at_s < SHOWN_S
        ]


class _Contained(Observer):
    """Passes every call on to `observer`, and never raises."""

    def __init__(
        self, views: DerivedViews, replica: Replica, view: str, observer: Observer
    ) -> None:
        self._views = views
        self._replica = replica
        self._view = view
        self._observer = observer

    def on_applied(self, index: int, term: int, entry: bytes, applied: Applied) -> None:
        try:
            self._observer.on_applied(index, term, entry, applied)
        except Exception as error:  # noqa: BLE001 — as in `guard`, which costs more for each entry
            self._views.failed(self._view, error, self._drop)

    def on_leadership(self, term: int | None) -> None:
        with self._views.guard(self._view, self._drop):
            self._observer.on_leadership(term)

    def on_installed(self, index: int) -> None:
        with self._views.guard(self._view, self._drop):
            self._observer.on_installed(index)

    def on_members(self, members: Members) -> None:
        with self._views.guard(self._view, self._drop):
            self._observer.on_members(members)

    # The node stops after these two calls, so there is nothing to rebuild.
    def on_removed(self, reason: str) -> None:
        with self._views.guard(self._view):
            self._observer.on_removed(reason)

    def on_halt(self, reason: str) -> None:
        with self._views.guard(self._view):
            self._observer.on_halt(reason)

    def _drop(self) -> None:
        self._observer.on_failed(self._replica.applied_index)
