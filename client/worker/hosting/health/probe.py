"""Observes one worker process: whether it can work, its slots, and the outcomes of its jobs."""

import asyncio
import threading
import time
from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from timeball.client.handlers.executors import NO_TASK
from timeball.client.handlers.outcomes import is_final
from timeball.client.handlers.timeouts import AttemptTimedOut
from timeball.client.worker.hosting.health.metrics import OTHER, ProcessCounters
from timeball.client.worker.hosting.readiness import why_not_ready
from timeball.client.worker.lease import Lease, Outcome
from timeball.client.worker.session import Session
from timeball.client.worker.shared import QueueOptions
from timeball.client.worker.slots import is_interruption

HEALTH_VARIABLE = "TIMEBALL_WORKER_HEALTH"
BLOCKED_NOT_READY_S = 2.0
BLOCKED_NOT_LIVE_S = 10.0
_BEAT_S = 0.25
_CONTACT_MS = 3_000
"""How often the cluster is contacted, and how long it may take: longer than an election."""


class ProcessCondition(NamedTuple):
    """Why a process cannot do work, or "" if it can. It is not `live` if a restart would help."""

    problem: str = ""
    live: bool = True


STARTING = ProcessCondition("starting")
DRAINING = ProcessCondition("draining")


class Report(msgspec.Struct):
    """The state of one process, and what it has counted since its last report."""

    condition: ProcessCondition = STARTING
    slots: dict[str, tuple[int, int]] = {}
    """The busy slots and the capacity of each queue."""
    counters: ProcessCounters = msgspec.field(default_factory=ProcessCounters)


class Probe:
    """Any thread may call `report` and the methods that count."""

    def __init__(self) -> None:
        self._session: Session | None = None
        self._tasks: dict[str, frozenset[str]] = {}
        self._counters = ProcessCounters()
        self._lock = threading.Lock()
        self._beat_s = 0.0

    def watch(self, session: Session, queues: Mapping[str, QueueOptions]) -> None:
        """Observe a worker that has just started. Its tasks are listed before their first job."""
        self._tasks = {queue: frozenset(x.tasks) - {NO_TASK} for queue, x in queues.items()}
        with self._lock:
            for queue, tasks in self._tasks.items():
                for task in sorted(tasks) or (OTHER,):
                    self._counters.of(queue, task)
        # The registration is the readiness check of the cluster, and by default is too rare for it.
        session.registration.interval_ms = session.registration.timeout_ms = _CONTACT_MS
        self._beat()
        # This comes last: another thread that sees the session must not see a beat that is stale.
        self._session = session

    def count_outcome(self, lease: Lease, outcome: Outcome) -> None:
        """Count an attempt whose handler has ended."""
        if not isinstance(outcome, BaseException):
            name = "succeeded"
        elif lease.context.suspending:
            name = "suspended"
        elif is_interruption(outcome, lease.context) and lease.may_be_released:
            name = "released"
        else:
            name = "failed" if is_final(outcome, lease.context) else "retried"
        self.count_attempt(lease, name)

    def count_attempt(self, lease: Lease, outcome: str) -> None:
        """Count an attempt that has started, under `outcome` unless its lease was lost."""
        if not lease.started:
            return
        if (error := lease.context.loss) is not None and lease.context.is_void():
            outcome = "timed_out" if isinstance(error, AttemptTimedOut) else "lost"
        payload = lease.delivery.payload
        task = payload.get("task") if isinstance(payload, dict) else None
        if not isinstance(task, str) or task not in self._tasks[lease.queue]:
            task = OTHER  # or payloads could create any number of metric labels
        duration_s = max(time.monotonic() - lease.slot_taken_s, 0)
        with self._lock:
            self._counters.count_attempt(lease.queue, task, outcome, duration_s)

    def count_restart(self, reason: str) -> None:
        with self._lock:
            self._counters.count_restart(reason)

    def report(self) -> Report:
        with self._lock:
            counters = self._counters
            # The server adds up differences, so its totals survive the replacement of a process.
            self._counters = ProcessCounters()
        if (session := self._session) is None:
            return Report(counters=counters)
        slots = {
            queue: (fetcher.slots.busy, 0 if session.stopping else fetcher.slots.concurrency)
            for queue, fetcher in session.fetchers.items()
        }
        return Report(self._condition(session), slots, counters)

    def _beat(self) -> None:
        """Record that the event loop runs, so that another thread can tell when it is blocked."""
        self._beat_s = time.monotonic()
        asyncio.get_running_loop().call_later(_BEAT_S, self._beat)

    def _condition(self, session: Session) -> ProcessCondition:
        if session.stopping:  # it has a deadline, so it needs no restart
            if session.error is None:
                return DRAINING
            return ProcessCondition(f"stopping: {session.error}")
        blocked_s = time.monotonic() - self._beat_s
        if blocked_s >= BLOCKED_NOT_READY_S:
            problem = f"the event loop has been blocked for {blocked_s:.0f} s"
            return ProcessCondition(problem, live=blocked_s < BLOCKED_NOT_LIVE_S)
        stuck = session.stopping_handlers.stuck()
        for queue, fetcher in session.fetchers.items():
            slots = fetcher.slots
            if sum(slots.weight(x) for x in stuck if x.queue == queue) >= slots.concurrency:
                return ProcessCondition(f"all slots of queue {queue!r} are stuck", live=False)
        # No restart helps with the remaining problems, such as an outage, so the process stays
        # live.
        if problem := why_not_ready(session):
            return ProcessCondition(problem)
        for queue, fetcher in session.fetchers.items():
            if fetcher.error is not None:
                return ProcessCondition(f"cannot claim from queue {queue!r}: {fetcher.error}")
        if session.instruction is not None:
            return ProcessCondition(f"the cluster has instructed it to be {session.instruction}")
        return ProcessCondition()
