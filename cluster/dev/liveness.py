"""Counts workers as alive while a virtual cluster holds their polls.

A leader lists a worker, and holds its declarations, only as long as the worker repeats them.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from timeball.cluster.api.writes.declarations.rival_fleets import next_lasting_s
from timeball.cluster.dispatch.worker_registry import Presence, WorkerRegistry
from timeball.cluster.services.node import Services
from timeball.cluster.state.schema.declarations import Subject

_FOREVER_MS = 2**60
_CONFIRMED: ContextVar[set[Subject]] = ContextVar("timeball_confirmed")


class Liveness:
    """What one node takes as repeated without a request, until `release`."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._dispatcher = services.dispatcher
        self._holds = services.declaration_holds
        # Requests interleave, so a context variable tells whose request has confirmed a subject.
        self._holds.on_confirm = lambda subject: _CONFIRMED.get(set()).add(subject)
        # A reused result would confirm nothing for its own worker.
        services.recent_declarations.is_enabled = False
        self._kept: dict[Presence, WorkerRegistry] = {}

    @contextmanager
    def confirmations(self) -> Iterator[set[Subject]]:
        """Collect the declarations that the current task's request confirms."""
        subjects: set[Subject] = set()
        token = _CONFIRMED.set(subjects)
        try:
            yield subjects
        finally:
            _CONFIRMED.reset(token)

    def keep_declarations(self, subjects: set[Subject]) -> None:
        self._holds.kept |= subjects

    def keep_worker(self, name: str) -> None:
        """Keep a worker listed in all its queues."""
        registry = self._dispatcher.workers()
        for presence in registry.of_worker(name):
            registry.set_expiry(presence, _FOREVER_MS)
            # Each leader term has its own registry, so `release` needs the one that has this
            # presence.
            self._kept[presence] = registry

    def release(self) -> None:
        """Let all that was kept age again, as if it had just been repeated."""
        while self._holds.kept:
            self._holds.confirm(self._holds.kept.pop())
        for presence, registry in self._kept.items():
            registry.set_expiry(presence, 0)
            registry.heard(presence.worker, presence.queue, 0)
        self._kept.clear()

    def next_lapse_s(self) -> float:
        """Return in how many seconds a worker or declaration lapses, unless it is repeated."""
        registry = self._dispatcher.workers()
        listed = (each for name in registry.names() for each in registry.of_worker(name))
        until_ms = min((each.until_ms for each in listed), default=_FOREVER_MS)
        listed_s = (until_ms - registry.monotonic_ms()) / 1_000
        return min(listed_s, self._holds.next_lapse_s(), next_lasting_s(self._services))
