"""Metrics by named limit. Labels are bounded: no key is one, and only the first limits are."""

from collections import Counter
from collections.abc import Iterator
from typing import Final

from prometheus_client.core import Metric

from timeball.cluster.dispatch.dispatcher import Dispatcher
from timeball.cluster.monitoring.families import LEADER, REPLICATED, gauge
from timeball.cluster.state.machine import StateMachine

LABELLED_LIMITS: Final = 100
OTHER_LIMITS: Final = "(other)"
UNDECLARED: Final = "(undeclared)"


def limit_families(
    state: StateMachine, dispatcher: Dispatcher | None, now_ms: int
) -> Iterator[Metric]:
    """Yield the gauges. `dispatcher` is None on a node that does not serve."""
    limits = state.limits
    waiting = {} if dispatcher is None else dispatcher.waiting_by_limit()
    leased = Counter[str]()
    blocked = Counter[str]()
    stopped = Counter[str]()
    # Sorting gives every node the same labels, so that their samples can be combined.
    for place, name in enumerate(sorted(limits.definitions)):
        label = name if place < LABELLED_LIMITS else OTHER_LIMITS
        known = limits.definitions[name]
        leased[label] += limits.leased_of(name)
        blocked[label] += waiting.get(name, 0)
        stopped[label] += known.override.paused or known.held_until_ms > now_ms
    # A job may name any limit, so undeclared names have no bound and share one label.
    for name in waiting.keys() - limits.definitions.keys():
        blocked[UNDECLARED] += waiting[name]
    text = f"Leased executions that use the limit{REPLICATED}"
    yield gauge("limit_leased_executions", text, leased, "limit")
    text = f"1 while the whole limit is paused or held{REPLICATED}"
    yield gauge("limit_stopped", text, stopped, "limit")
    # Only the leader knows who waits. A follower's zeros would say that nobody does.
    if dispatcher is not None:
        text = (
            "Due executions that wait for the limit. "
            f"Limits that do not exist are under {UNDECLARED}{LEADER}"
        )
        yield gauge("limit_waiting_executions", text, blocked, "limit")
