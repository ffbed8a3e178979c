"""Metrics by queue, collected in slices so that any number of queues leaves the event loop free.

Labels are bounded: queues beyond the first `LABELLED_QUEUES`, by name, are added up under one.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator
from typing import Final

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from timeball.cluster.dispatch.claims.queue_limits import HELD_BACK_BY
from timeball.cluster.dispatch.dispatcher import Dispatcher
from timeball.cluster.monitoring.families import LEADER, REPLICATED, gauge
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.counts import QueueCounts
from timeball.cluster.state.schema.settings import PAUSED, QUEUE_STATES

LABELLED_QUEUES: Final = 100
LABELLED_STORES: Final = 10
OTHER_QUEUES: Final = "(other)"
_SLICE: Final = 250
"""Number of queues and requirement sets read per loop iteration."""

_REPLICATED: Final = {
    "scheduled_executions": "Executions waiting for their due time or a worker",
    "suspended_executions": (
        "Scheduled executions that wait for a sleep, a message or a child. Subtract them from the "
        "scheduled ones to get a backlog. One whose sleep is over also counts as ready"
    ),
    "parked_executions": "Runs of durable tasks whose replay differs from their checkpoints",
    "leased_executions": "Executions currently leased to workers",
    "dead_executions": "Dead letters",
    "queue_bytes": "Size of the queue's unfinished jobs, schedules and running workflow steps",
    "paused_queue": "1 while the queue is paused",
}
_LEADER_ONLY: Final = {
    "ready_executions": "Due executions waiting for a worker",
    "unserved_executions": (
        "Due executions of tasks that no current worker has, in their version and with their "
        "arguments"
    ),
    "usable_slots": (
        "Slots needed by the running jobs and by those that could start. Scale workers on this"
    ),
    "waiting_claims": "Long-polling claims waiting for work",
}


class QueueMetrics(Collector):
    """One scrape's figures: `read` them, then `collect` them."""

    def __init__(self, state: StateMachine, dispatcher: Dispatcher | None, now_ms: int) -> None:
        """`dispatcher` is None on a node that does not serve; its figures are then left out."""
        self._state = state
        self._dispatcher = dispatcher
        self._now_ms = now_ms
        self._texts = {metric: text + REPLICATED for metric, text in _REPLICATED.items()}
        if dispatcher is not None:
            self._texts |= {metric: text + LEADER for metric, text in _LEADER_ONLY.items()}
        self._depths: dict[str, Counter[str]] = {metric: Counter() for metric in self._texts}
        self._oldest_ms: dict[str, int] = {}
        self._states = dict.fromkeys(QUEUE_STATES, 0)
        self._held_back = dict.fromkeys(HELD_BACK_BY, 0)
        self._work = 0

    async def read(self) -> None:
        """Read every queue. Entries are applied between slices, so a queue may disappear."""
        for place, name in enumerate(list(self._state.queue_names)):
            counts = self._state.queues.get(name)
            if counts is not None:
                self._read_queue(counts, name if place < LABELLED_QUEUES else OTHER_QUEUES)
                # A queue's cost grows with its distinct needs, since each is checked against the
                # workers.
                await self._spend(1 + len(counts.requirements) + len(counts.tasks))
        # A queue may have settings but no jobs, so this is another list.
        for name in list(self._state.configured_names):
            configured = self._state.configured.get(name)
            if configured is not None:
                self._states[configured.settings.state] += 1
                if self._dispatcher is not None:
                    for reason in self._dispatcher.held_back_by(name):
                        self._held_back[reason] += 1
                await self._spend(1)

    async def _spend(self, work: int) -> None:
        self._work += work
        if self._work >= _SLICE:
            self._work = 0
            await asyncio.sleep(0)

    def _read_queue(self, counts: QueueCounts, label: str) -> None:
        name = counts.name
        depths = self._depths
        configured = self._state.configured.get(name)
        paused = configured is not None and configured.settings.state == PAUSED
        depths["scheduled_executions"][label] += counts.scheduled
        depths["suspended_executions"][label] += counts.suspended
        depths["parked_executions"][label] += len(self._state.durable.parked.get(name, ()))
        depths["leased_executions"][label] += counts.leased
        depths["dead_executions"][label] += counts.dead
        depths["queue_bytes"][label] += self._state.memory.of_queue(name, counts).size
        depths["paused_queue"][label] += paused
        if self._dispatcher is not None:
            depths["ready_executions"][label] += self._dispatcher.ready_depth(name)
            if self._dispatcher.term is not None:  # it may have stopped between two slices
                depths["usable_slots"][label] += self._dispatcher.usable_slots(name)
            depths["waiting_claims"][label] += self._dispatcher.waiting_claims(name)
            unserved = self._dispatcher.waiting_for_worker(name) if counts.tasks else {}
            depths["unserved_executions"][label] += sum(unserved.values())
            # `waiting_for_worker` leaves declined executions out, so none is counted twice.
            depths["unserved_executions"][label] += sum(self._dispatcher.declined(name).values())
            due_ms = self._dispatcher.oldest_due_ms(name)
            if due_ms is not None:
                self._oldest_ms[label] = min(due_ms, self._oldest_ms.get(label, due_ms))

    def collect(self) -> Iterator[Metric]:
        for metric, depths in self._depths.items():
            if depths:
                yield gauge(metric, self._texts[metric], depths, "queue")
        yield gauge(
            "oldest_due_age_seconds",
            f"How long the oldest due execution has waited for a worker{LEADER}",
            {label: max(self._now_ms - due, 0) / 1000 for label, due in self._oldest_ms.items()},
            "queue",
        )
        yield gauge(
            "configured_queues",
            f"Queues that have custom settings, by state{REPLICATED}",
            self._states,
            "state",
        )
        if self._dispatcher is not None:
            stores = sorted(self._dispatcher.failing_stores().items())[:LABELLED_STORES]
            yield gauge(
                "store_failing_workers",
                "Workers that cannot use their object store, by store, "
                f"for up to {LABELLED_STORES} stores{LEADER}",
                # A worker has an entry for each of its queues.
                {store: len({entry.worker for entry in entries}) for store, entries in stores},
                "store",
            )
            yield gauge(
                "held_back_queues",
                f"Queues whose due executions are held back by a setting, by reason{LEADER}",
                self._held_back,
                "reason",
            )
