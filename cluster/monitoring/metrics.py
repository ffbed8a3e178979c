"""A node's Prometheus metrics, in a registry of its own.

Most values are read at scrape time, which costs the hot path nothing. Only distributions are
observed as they happen. The former are in `node_metrics`, `queue_metrics` and `schedule_metrics`.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict
from functools import partial

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from timeball.cluster.derived.failures import HEALTH, METRICS, DerivedViews
from timeball.cluster.dispatch.interfaces import Instruments, LeaseEvent
from timeball.cluster.monitoring.activity import QueueActivity, TaskActivity
from timeball.cluster.monitoring.families import (
    LEADER,
    REPLICATED,
    BatchHistogram,
    Families,
    counter,
    replicated,
)
from timeball.cluster.monitoring.limit_metrics import limit_families
from timeball.cluster.monitoring.node_metrics import workflow_totals
from timeball.cluster.monitoring.queue_metrics import QueueMetrics
from timeball.cluster.monitoring.schedule_metrics import ScheduleMetrics
from timeball.cluster.monitoring.wait_metrics import wait_families
from timeball.cluster.raft.errors import NotCaughtUp, NotConfirmed, TooManyReads
from timeball.cluster.raft.interface import Replica
from timeball.cluster.services.node import Services
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.events import TaskTransitions, Transitions

_log = logging.getLogger(__name__)


LAG_BUCKETS_S = (
    *(0.0005, 0.001, 0.0015, 0.002, 0.0025, 0.003, 0.0035, 0.004, 0.0045, 0.005),
    *(0.006, 0.007, 0.008, 0.009, 0.01, 0.0125, 0.015, 0.02, 0.025, 0.05, 0.1, 0.25, 0.5),
    *(1.0, 2.5, 5.0, 15.0, 60.0, 300.0),
)
"""Finest between 0.5 and 25 ms, where the latency goals lie."""
STALL_BUCKETS_S = (
    *(0.001, 0.002, 0.003, 0.004, 0.005, 0.006, 0.008, 0.01, 0.0125, 0.015, 0.0175, 0.02),
    *(0.025, 0.03, 0.04, 0.05, 0.075, 0.1, 0.15, 0.25, 0.5, 1.0, 2.5, 10.0),
)
SYNC_BUCKETS_S = (0.00025, 0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.25, 1.0)

_ENTRIES_AWAITED = 100
"""A scrape waits for a node to catch up if it is at most this many entries behind."""
_TOTALS = {
    "created": "Executions created",
    "duplicates": "Create requests that returned an existing job",
    "rejected": (
        "Create requests rejected because their idempotency key was in use (on_duplicate=reject)"
    ),
    "claimed": "Leases granted",
    "succeeded": "Executions that succeeded",
    "failed": "Attempts reported as failed",
    "expired": "Leases that expired",
    "released": "Executions that workers released without finishing them",
    "stale": "Worker reports rejected because of a stale fencing token",
    "retried": "Attempts that were followed by a retry",
    "died": "Executions that became dead letters",
    "replayed": "Dead letters replayed",
    "purged": "Dead letters purged",
    "cancelled": "Executions cancelled",
    "coalesced": "Missed times of recurring jobs that were merged into one catch-up run",
    "missed": "Times of recurring jobs that were missed and not caught up",
    "skipped": "Times of recurring jobs skipped by the overlap rule, a pause or expiry",
    "skipped_expired": "Executions skipped because they expired before an attempt",
    "withdrawn": "Planned occurrences withdrawn before their due time by a pause or an update",
    "caught_up": "Catch-up runs created for missed times",
    "configured": "Changes to queue settings",
}
_LEASE_COUNTERS = {
    "refused": (
        "claims_refused",
        "Leases rejected at commit because the execution was no longer available",
    ),
    "unused": ("unused_released", "Leases released because the claiming worker had disconnected"),
    "taken_over": (
        "leases_taken_over",
        "Leases inherited from a previous leader and renewed for their full duration",
    ),
}


class Metrics:
    """The metrics of one node."""

    def __init__(self, views: DerivedViews) -> None:
        self._views = views
        # Several nodes may run in one process, where the global registry would refuse their names.
        self.registry = CollectorRegistry()
        self.commit = BatchHistogram(
            "timeball_commit_seconds",
            "Time from proposing a write until it is committed and applied, in seconds",
            LAG_BUCKETS_S,
        )
        self.registry.register(self.commit)
        self.journal_sync_s = Histogram(
            "timeball_journal_sync_seconds",
            "Duration of journal fsyncs in seconds",
            buckets=SYNC_BUCKETS_S,
            registry=self.registry,
        )
        self.search_index_bytes = Gauge(
            "timeball_search_index_bytes",
            "Memory of this node's search index of unfinished jobs",
            registry=self.registry,
        )
        self.loop_stall = BatchHistogram(
            "timeball_loop_stall_seconds",
            "Event loop lag in seconds",
            STALL_BUCKETS_S,
        )
        self.registry.register(self.loop_stall)
        self._clock_steps_s = Histogram(
            "timeball_clock_step_seconds",
            "Size of wall clock steps in seconds",
            buckets=(0.5, 1.0, 10.0, 60.0, 3600.0),
            registry=self.registry,
        )
        self._activity = QueueActivity()
        self.dispatch = DispatchInstruments(self.registry, self._activity, views)
        self._schedules = ScheduleMetrics()
        self._scrape_lock = asyncio.Lock()
        """Scrapes take turns, because each holds all of its samples until it ends."""

    def watch(self, services: Services) -> None:
        """Name the Raft group to measure. It is built later, because it reports to this object."""
        self._services = services
        self._totals = _TotalsCollector(services.state, services.replica)
        self.registry.register(self._totals)

    def add[**P](
        self, read: Callable[P, Iterable[Metric]], *parts: P.args, **named: P.kwargs
    ) -> None:
        """Include in each scrape the families that `read(*parts)` yields."""
        self.registry.register(Families(partial(read, *parts, **named)))

    async def scrape(self) -> bytes:
        """Return all metrics in the Prometheus text format. A part that fails is left out."""
        # This may wait for the leader, so it does not hold the lock.
        await self._totals.confirm()
        async with self._scrape_lock:
            return await self._render(self._services)

    async def _render(self, services: Services) -> bytes:
        dispatcher = services.dispatcher if services.serving() else None
        state = services.state
        guard = self._views.guard
        parts = list[bytes]()
        with guard(METRICS):
            queues = QueueMetrics(state, dispatcher, services.wall_clock_ms())
            await queues.read()
            parts.append(generate_latest(queues))
            limits = partial(limit_families, state, dispatcher, services.wall_clock_ms())
            parts.append(generate_latest(Families(limits)))
        with guard(METRICS):
            waits = await wait_families(services)
            parts.append(generate_latest(Families(lambda: waits)))
        # A survey lasts over several scrapes, so one that has failed must be dropped.
        with guard(HEALTH, self._schedules.clear):
            await self._schedules.read(state, dispatcher, services.wall_clock_ms())
            parts.append(generate_latest(self._schedules))
        with guard(METRICS):
            self._activity.assign_labels(state.queues, state.queue_names)
            parts.append(await self._activity.render())
            parts.append(await self.dispatch.tasks.render(state.queues))
        with guard(METRICS):
            parts.insert(0, generate_latest(self.registry))
        return b"".join(parts) + generate_latest(Families(partial(_view_failures, self._views)))

    def clock_stepped(self, step_ms: int) -> None:
        """Log and count a step of the wall clock (negative: backwards)."""
        _log.warning("the wall clock stepped by %d ms", step_ms)
        self._clock_steps_s.observe(abs(step_ms) / 1000)


class DispatchInstruments(Instruments):
    """Records the measurements that the leader's dispatcher reports."""

    def __init__(
        self, registry: CollectorRegistry, activity: QueueActivity, views: DerivedViews
    ) -> None:
        self._activity = activity
        self._views = views
        self.tasks = TaskActivity()
        self.fire_lag = BatchHistogram(
            "timeball_fire_lag_seconds",
            f"The fire lag of all queues together, with finer buckets{LEADER}",
            LAG_BUCKETS_S,
        )
        self._wheel_lag = BatchHistogram(
            "timeball_wheel_lag_seconds",
            "Time from an execution's due time until it is ready, or until the response with a "
            f"lease that was granted ahead is sent{LEADER}",
            LAG_BUCKETS_S,
        )
        registry.register(self.fire_lag)
        registry.register(self._wheel_lag)
        counted = partial(Counter, namespace="timeball", registry=registry)
        self._leases = {
            what: counted(name, text + LEADER) for what, (name, text) in _LEASE_COUNTERS.items()
        }
        self._parked = counted(
            "timetables_parked",
            f"Times a recurring job was parked after a scheduling error{LEADER}",
        )
        self._failed = counted(
            "dispatch_proposals_failed",
            f"Items in internal operations that failed to commit and are retried, by kind{LEADER}",
            labelnames=("kind",),
        )

    def observe_wheel(self, lag_ms: int, count: int) -> None:
        """Record the lag of executions that became ready."""
        self._wheel_lag.observe_ms(lag_ms, count)

    def observe_claim(self, queue: str, lag_ms: int, count: int) -> None:
        """Record the fire lag of delivered executions."""
        self.fire_lag.observe_ms(lag_ms, count)
        try:
            self._activity.observe_lag(queue, lag_ms, count)
        except Exception as error:  # noqa: BLE001 — a metric must not interrupt dispatch
            self._views.failed(METRICS, error)

    def observe_transitions(self, by_queue: Transitions, by_task: TaskTransitions) -> None:
        """Record the outcomes and durations of one log entry."""
        try:
            self._activity.observe_transitions(by_queue)
            self.tasks.observe(by_task)
        except Exception as error:  # noqa: BLE001 — a metric must not interrupt dispatch
            self._views.failed(METRICS, error)

    def count_leases(self, what: LeaseEvent, count: int) -> None:
        """Count leases. The state's totals have those that expired."""
        if what in self._leases:
            self._leases[what].inc(count)

    def timetable_parked(self, job: int) -> None:  # noqa: ARG002
        """Count a parked recurring job. The planner has logged the cause."""
        self._parked.inc()

    def proposal_failed(self, kind: str, items: int) -> None:
        self._failed.labels(kind).inc(items)


def _view_failures(views: DerivedViews) -> Iterator[Metric]:
    """Is not in the registry, so that it can report a failure of the registry."""
    yield counter(
        "derived_view_failures",
        "Times that a bug made this node drop and rebuild a view derived from its state, by view",
        {view: failures.count for view, failures in views.failures.items()},
        "view",
    )


class _TotalsCollector(Collector):
    """The counters of the replicated state, which are equal on all nodes at one log index.

    A starting node replays its log or catches up from the leader, so it passes through totals lower
    than those it exported before. Prometheus would treat that as a reset and count the replay as
    new work. The totals are therefore omitted until the node has caught up once; after that they
    only rise.
    """

    def __init__(self, state: StateMachine, replica: Replica) -> None:
        self._state = state
        self._replica = replica
        self._caught_up = False

    async def confirm(self) -> None:
        """Check whether the node has caught up, unless the result is already clear."""
        consensus = self._replica
        behind = consensus.known_commit_index - consensus.applied_index
        # Without a quorum, or far behind, the read would only delay the scrape until its deadline.
        if self._caught_up or not consensus.quorum_seen or behind > _ENTRIES_AWAITED:
            return
        # The commit index that a node knows is not enough: a new leader's own may be too low.
        with contextlib.suppress(NotCaughtUp, NotConfirmed, TooManyReads):
            await consensus.read(0, strong=True)
            self._caught_up = True

    def collect(self) -> Iterator[Metric]:
        """The totals, once they cannot be lower than before a restart or an unloading."""
        if self._caught_up and not self._state.is_unloaded:
            totals = asdict(self._state.counters)
            for name, text in _TOTALS.items():
                yield counter(name, text + REPLICATED, totals[name])
            yield from replicated(workflow_totals(self._state))
