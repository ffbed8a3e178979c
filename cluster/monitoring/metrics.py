"""A node's Prometheus metrics, in a registry of its own.

Most values are read at scrape time, which costs the hot path nothing. Only distributions are
observed as they happen. Per-queue metrics are in `queue_metrics` and
`queue_activity`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict
from typing import Protocol

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from timeball.cluster.derived import HEALTH, METRICS, DerivedViews
from timeball.cluster.dispatch.dispatcher import Dispatcher
from timeball.cluster.dispatch.interfaces import Instruments
from timeball.cluster.event_log import EventLog
from timeball.cluster.monitoring import build_info
from timeball.cluster.monitoring.histogram import BatchHistogram
from timeball.cluster.monitoring.loop_lag import LoopLagMonitor
from timeball.cluster.monitoring.queue_activity import QueueActivity
from timeball.cluster.monitoring.queue_metrics import QueueMetrics
from timeball.cluster.monitoring.schedule_metrics import ScheduleMetrics
from timeball.cluster.monitoring.state_metrics import memory_metrics, workflow_metrics
from timeball.cluster.monitoring.task_activity import TaskActivity
from timeball.cluster.raft.errors import NotCaughtUp, NotConfirmed, TooManyReads
from timeball.cluster.raft.group_commit import GroupCommit
from timeball.cluster.raft.guarded_clock import GuardedClock
from timeball.cluster.raft.interface import Member
from timeball.cluster.roster import Roster
from timeball.cluster.schedule.zones import data_version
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
    "keys_forgotten": (
        "Idempotency keys evicted before their window ended because the key limit was reached"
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


class MeasuredGroup(Protocol):
    """What a scrape reads from a Raft group."""

    @property
    def consensus(self) -> Member: ...

    @property
    def commit(self) -> GroupCommit: ...

    @property
    def roster(self) -> Roster: ...

    @property
    def state(self) -> StateMachine: ...

    @property
    def dispatcher(self) -> Dispatcher: ...

    @property
    def event_log(self) -> EventLog: ...

    @property
    def serving(self) -> bool: ...


class MetricsSource(Protocol):
    """The parts of a node that a scrape reads."""

    @property
    def group(self) -> MeasuredGroup: ...

    @property
    def stalls(self) -> LoopLagMonitor: ...

    @property
    def views(self) -> DerivedViews: ...

    @property
    def open_requests(self) -> int: ...

    @property
    def response_counts(self) -> Mapping[tuple[str, str, int], int]:
        """Responses sent, by method, route and status."""

    @property
    def guarded_clock(self) -> GuardedClock: ...

    def wall_clock_ms(self) -> int: ...


class Metrics:
    """The metrics of one node."""

    def __init__(self, node: MetricsSource) -> None:
        self._node = node
        self._totals = _TotalsCollector(node)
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
        self.dispatch = DispatchInstruments(self.registry, self._activity, node.views)
        self.registry.register(_NodeCollector(node))
        self.registry.register(self._totals)
        self._schedules = ScheduleMetrics()
        self._turn = asyncio.Lock()
        """Scrapes take turns, because each holds all of its samples until it ends."""

    async def scrape(self) -> bytes:
        """Return all metrics in the Prometheus text format. A part that fails is left out."""
        await self._totals.confirm()
        async with self._turn:
            return await self._render()

    async def _render(self) -> bytes:
        node, guard = self._node, self._node.views.guard
        dispatcher = node.group.dispatcher if node.group.serving else None
        state, parts = node.group.state, list[bytes]()
        with guard(METRICS):
            queues = QueueMetrics(state, dispatcher, node.wall_clock_ms())
            await queues.read()
            parts.append(generate_latest(queues))
        with guard(HEALTH, self._schedules.clear):
            await self._schedules.read(state, dispatcher, node.wall_clock_ms())
            parts.append(generate_latest(self._schedules))
        with guard(METRICS):
            self._activity.assign_labels(state.queues, state.queue_names)
            parts.append(await self._activity.render())
            parts.append(await self.dispatch.tasks.render(state.queues))
        with guard(METRICS):
            parts.insert(0, generate_latest(self.registry))
        return b"".join(parts) + generate_latest(_ViewFailures(node.views))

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
        self._fire_lag = BatchHistogram(
            "timeball_fire_lag_seconds",
            "Time from an execution's due time until the claim response with its lease, in seconds",
            LAG_BUCKETS_S,
        )
        self._wheel_lag = BatchHistogram(
            "timeball_wheel_lag_seconds",
            "Time from an execution's due time until it is ready, or its lease-ahead response is "
            "sent, in seconds",
            LAG_BUCKETS_S,
        )
        registry.register(self._fire_lag)
        registry.register(self._wheel_lag)
        self._refused = Counter(
            "timeball_claims_refused",
            "Leases rejected at commit because the execution was no longer available",
            registry=registry,
        )
        self._unused = Counter(
            "timeball_unused_released",
            "Leases released because the claiming worker had disconnected",
            registry=registry,
        )
        self._taken_over = Counter(
            "timeball_leases_taken_over",
            "Leases inherited from a previous leader and renewed for their full duration",
            registry=registry,
        )
        self._parked = Counter(
            "timeball_timetables_parked",
            "Times a recurring job was parked after a scheduling error",
            registry=registry,
        )
        self._failed = Counter(
            "timeball_dispatch_proposals_failed",
            "Items in the leader's internal operations that failed to commit and are retried",
            labelnames=("kind",),
            registry=registry,
        )

    def observe_wheel(self, lag_ms: int, count: int) -> None:
        """Record the lag of executions that became ready."""
        self._wheel_lag.observe_ms(lag_ms, count)

    def observe_claim(self, queue: str, lag_ms: int, count: int) -> None:
        """Record the fire lag of delivered executions."""
        self._fire_lag.observe_ms(lag_ms, count)
        try:
            self._activity.observe_lag(queue, lag_ms, count)
        except Exception as error:  # noqa: BLE001 — a metric must not interrupt dispatch
            self._views.failed(METRICS, error)

    def observe_transitions(self, transitions: Transitions) -> None:
        """Record the outcomes and durations of one log entry."""
        try:
            self._activity.observe_transitions(transitions)
        except Exception as error:  # noqa: BLE001 — a metric must not interrupt dispatch
            self._views.failed(METRICS, error)

    def observe_tasks(self, transitions: TaskTransitions) -> None:
        """Record the outcomes and durations of one log entry by task."""
        try:
            self.tasks.observe(transitions)
        except Exception as error:  # noqa: BLE001 — a metric must not interrupt dispatch
            self._views.failed(METRICS, error)

    def leases_refused(self, count: int) -> None:
        """Count leases that the log rejected because the execution had changed."""
        self._refused.inc(count)

    def unused_released(self, count: int) -> None:
        """Count leases released because their claim had disconnected."""
        self._unused.inc(count)

    def leases_taken_over(self, count: int) -> None:
        """Count leases inherited from the previous leader."""
        self._taken_over.inc(count)

    def timetable_parked(self, job: int) -> None:  # noqa: ARG002
        """Count a parked recurring job. The planner has logged the cause."""
        self._parked.inc()

    def proposal_failed(self, kind: str, items: int) -> None:
        """Count the items of a failed internal operation."""
        self._failed.labels(kind).inc(items)


class _ViewFailures(Collector):
    """Is not in the registry, so that it can report a failure of the registry."""

    def __init__(self, views: DerivedViews) -> None:
        self._views = views

    def collect(self) -> Iterator[Metric]:
        """The failures of each view."""
        family = CounterMetricFamily(
            "timeball_derived_view_failures",
            "Times that a bug made this node drop and rebuild something derived from its state",
            labels=("view",),
        )
        for view, failures in self._views.failures.items():
            family.add_metric((view,), failures.count)
        yield family


class _TotalsCollector(Collector):
    """The counters of the replicated state, which are equal on all nodes at one log index.

    A starting node replays its log or catches up from the leader, so it passes through totals lower
    than those it exported before. Prometheus would treat that as a reset and count the replay as
    new work. The totals are therefore omitted until the node has caught up once; after that they
    only rise.
    """

    def __init__(self, node: MetricsSource) -> None:
        self._node = node
        self._caught_up = False

    async def confirm(self) -> None:
        """Check whether the node has caught up, unless the result is already clear."""
        consensus = self._node.group.consensus
        behind = consensus.known_commit_index - consensus.applied_index
        if self._caught_up or not consensus.quorum_seen or behind > _ENTRIES_AWAITED:
            return
        # The commit index that a node knows is not enough: a new leader's own may be too low.
        with contextlib.suppress(NotCaughtUp, NotConfirmed, TooManyReads):
            await consensus.read(0, strong=True)
            self._caught_up = True

    def describe(self) -> Iterable[Metric]:
        """Nothing is collected at registration, when the node has not started."""
        return ()

    def collect(self) -> Iterator[Metric]:
        """The totals, once they cannot be lower than before a restart."""
        if self._caught_up:
            totals = asdict(self._node.group.state.counters)
            for name, text in _TOTALS.items():
                yield CounterMetricFamily(f"timeball_{name}", text, value=float(totals[name]))


class _NodeCollector(Collector):
    """Reads a node's gauges and counters at scrape time."""

    def __init__(self, node: MetricsSource) -> None:
        self._node = node

    def describe(self) -> Iterable[Metric]:
        """Nothing is collected at registration, when the node has not started."""
        return ()

    def collect(self) -> Iterator[Metric]:
        """All families of this node."""
        yield from self._consensus()
        yield from self._clocks()
        yield from self._state()
        yield from self._requests()
        yield from self._events()

    def _clocks(self) -> Iterator[Metric]:
        clock = self._node.guarded_clock
        yield GaugeMetricFamily(
            "timeball_clock_skew_seconds",
            "This node's wall clock minus the cluster's time, in seconds",
            value=clock.error_ms / 1000,
        )
        peers = GaugeMetricFamily(
            "timeball_peer_clock_skew_seconds",
            "A peer's wall clock minus this node's time, in seconds",
            labels=("peer",),
        )
        for peer in self._node.group.consensus.peers():
            if peer.clock_skew_ms is not None:
                peers.add_metric((peer.name,), peer.clock_skew_ms / 1000)
        yield peers

    def _consensus(self) -> Iterator[Metric]:
        consensus, commit = self._node.group.consensus, self._node.group.commit
        stats = consensus.stats
        roster = self._node.group.roster
        standings = {peer.name: peer.standing for peer in consensus.peers()}
        standings[roster.name] = consensus.standing
        without_vote = [
            name
            for name, standing in standings.items()
            if standing in ("blank", "joining") or not roster.votes(name)
        ]
        now_ms = self._node.wall_clock_ms()
        gauges = {
            "raft_term": ("Current Raft term", consensus.term),
            "raft_leader": ("1 if this node is the Raft leader", consensus.role == "leader"),
            "raft_serving": (
                "1 if this node is the leader and is dispatching jobs",
                self._node.group.serving,
            ),
            "raft_voter": (
                "1 if this node is a voting member",
                roster.name not in without_vote,
            ),
            "raft_members": ("Members of the cluster, with or without a vote", len(roster.nodes)),
            "raft_members_without_vote": (
                "Members, including this node, that are known to have no vote yet",
                len(without_vote),
            ),
            "config_out_of_date": (
                "1 if this node's configuration differs from the stored members",
                roster.config_warning() is not None,
            ),
            "raft_quorum_seen": (
                "1 if this node is in contact with a quorum",
                consensus.quorum_seen,
            ),
            "raft_peers_connected": (
                "Peers that this node is connected to",
                sum(peer.connected for peer in consensus.peers()),
            ),
            "reads_waiting": (
                "Reads waiting for a log index to be applied",
                consensus.waiting_reads,
            ),
            "raft_commit_index": ("Highest committed log index", consensus.commit_index),
            "raft_applied_index": ("Highest applied log index", consensus.applied_index),
            "raft_applied_lag": (
                "Committed log entries not yet applied",
                consensus.known_commit_index - consensus.applied_index,
            ),
            "raft_snapshot_index": ("Log index of the latest snapshot", stats.last_snapshot_index),
            "raft_snapshot_under_way": (
                "1 while a snapshot is being written",
                stats.snapshot_under_way,
            ),
            "raft_snapshot_bytes": (
                "Size of the latest snapshot in bytes",
                stats.last_snapshot_bytes,
            ),
            "raft_snapshot_seconds": (
                "Duration of the latest snapshot in seconds",
                stats.last_snapshot_s,
            ),
            "disk_free_bytes": (
                "Free space on the data directory's disk in bytes",
                consensus.free_bytes,
            ),
            "disk_low": (
                "1 if free disk space is too low for this node to be the leader",
                consensus.room != "plenty",
            ),
            "disk_full": (
                "1 if the disk is full and journal writes have stopped",
                consensus.room == "full",
            ),
            "loop_stall_seconds_max": (
                "Maximum event loop lag in the last minute, in seconds",
                self._node.stalls.longest_s(),
            ),
            "proposals_pending": (
                "Operations waiting to be batched into a log entry",
                commit.pending,
            ),
            "log_time_ahead_seconds": (
                "Log time minus this node's time, in seconds",
                (self._node.group.state.log_time_ms - now_ms) / 1000,
            ),
        }
        counters = {
            "raft_elections": ("Elections in which this node was a candidate", stats.elections),
            "raft_leaderships": ("Terms in which this node was the leader", stats.leaderships),
            "raft_read_rounds": ("ReadIndex rounds performed for strong reads", stats.read_rounds),
            "raft_entries_applied": ("Log entries applied", stats.entries_applied),
            "raft_snapshots_taken": ("Snapshots written", stats.snapshots_taken),
            "raft_snapshots_installed": (
                "Snapshots received from the leader and installed",
                stats.snapshots_installed,
            ),
            "raft_snapshot_failures": (
                "Snapshots that could not be written",
                stats.snapshot_failures,
            ),
            "journal_bytes": ("Bytes written to the journal", stats.journal_bytes),
            "commit_entries": ("Log entries proposed by this node", commit.entries),
            "commit_operations": (
                "Operations in the log entries proposed by this node",
                commit.operations,
            ),
        }
        for name, (text, value) in gauges.items():
            yield GaugeMetricFamily(f"timeball_{name}", text, value=float(value))
        for name, (text, value) in counters.items():
            yield CounterMetricFamily(f"timeball_{name}", text, value=float(value))

    def _state(self) -> Iterator[Metric]:
        """Gauges of the replicated state."""
        state = self._node.group.state
        yield GaugeMetricFamily(
            "timeball_pending_executions",
            "Executions waiting for their due time or a worker",
            value=float(len(state.pending)),
        )
        held = GaugeMetricFamily(
            "timeball_idempotency_keys",
            "Idempotency keys in memory, by when they are released",
            labels=["until"],
        )
        held.add_metric(["window_ends"], float(state.windowed_keys))
        held.add_metric(["job_ends"], float(state.held_keys))
        yield held
        yield GaugeMetricFamily(
            "timeball_paused_timetables",
            "Recurring jobs that are paused",
            value=float(state.paused_timetables),
        )
        yield GaugeMetricFamily(
            "timeball_parked_timetables",
            "Recurring jobs that are parked after a scheduling error, until resumed or updated",
            value=float(state.parked_timetables),
        )
        yield from workflow_metrics(state.workflows)
        yield from memory_metrics(state.memory)
        zone_data = GaugeMetricFamily(
            "timeball_zone_data_info",
            "Always 1. The label is the version of this node's time zone data.",
            labels=["version"],
        )
        zone_data.add_metric([data_version()], 1.0)
        yield zone_data
        build = GaugeMetricFamily(
            "timeball_build_info",
            "Always 1. The labels name this node's version, core and memory allocator.",
            labels=["version", "core", "allocator"],
        )
        build.add_metric([build_info.version(), build_info.core(), build_info.allocator()], 1.0)
        yield build
        yield GaugeMetricFamily(
            "timeball_feature_level", "The cluster's active feature level", value=float(state.level)
        )

    def _requests(self) -> Iterator[Metric]:
        answered = CounterMetricFamily(
            "timeball_http_requests",
            "HTTP responses sent, by method, route and status",
            labels=("method", "route", "status"),
        )
        for (method, route, status), count in self._node.response_counts.items():
            answered.add_metric((method, route, str(status)), float(count))
        yield answered
        yield GaugeMetricFamily(
            "timeball_http_open_requests",
            "HTTP requests in flight",
            value=float(self._node.open_requests),
        )

    def _events(self) -> Iterator[Metric]:
        event_log = self._node.group.event_log
        counts = event_log.counts
        gauges = {
            "event_streams": ("Open event streams", counts.open),
            "event_history_events": ("Events kept in memory", event_log.events),
        }
        counters = {
            "events_sent": ("Events sent to event streams", counts.sent),
            "event_streams_cut_off": (
                "Event streams closed because the client was too slow",
                counts.cut_off,
            ),
        }
        for name, (text, value) in gauges.items():
            yield GaugeMetricFamily(f"timeball_{name}", text, value=float(value))
        for name, (text, value) in counters.items():
            yield CounterMetricFamily(f"timeball_{name}", text, value=float(value))
