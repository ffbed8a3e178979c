"""The options of a worker, and what all of its parts use while it runs."""

import logging
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from timeball.client.api.client import Client
from timeball.client.handlers.attempt_output import KeepLogs
from timeball.client.handlers.context import ExecutionContext
from timeball.client.middleware import HandlerMiddleware
from timeball.client.worker.gathering import Gathering
from timeball.client.worker.heartbeats import LeaseKeeper
from timeball.client.worker.lease import Lease, Outcome, Route
from timeball.client.worker.stand_in import StandIn

log = logging.getLogger("timeball.worker")


class QueueOptions(NamedTuple):
    """How a worker serves one queue. `handler_name` names the handler of a delivery in the log."""

    route: Route
    handler_name: Callable[[ExecutionContext], str]
    concurrency: int
    prefetch: int | None
    tasks: tuple[str, ...] = ()
    """The tasks that its claims name; none if the handler takes any job."""
    tags: tuple[str, ...] = ()
    """The worker's tags, and those of the versions of the tasks' apps."""


class WorkerOptions(NamedTuple):
    """The options that apply to all queues; see `Worker`."""

    name: str
    lease_ms: int
    wait_ms: int
    gather_ms: int
    tags: tuple[str, ...]
    middleware: Sequence[HandlerMiddleware]
    wall_clock_ms: Callable[[], int]
    owns_client: bool
    """Whether the worker created its client, and therefore closes it."""
    keep_logs: KeepLogs = "failed"
    # With this, a lease outlasts its timeout until the handler stops, so no retry runs beside it.
    hold_timeouts: bool = True
    # With this, jobs that may have crashed a worker run apart; see `redeliveries`.
    isolate_crashes: bool = True
    on_outcome: Callable[[Lease, Outcome], None] | None = None


@dataclass(frozen=True)
class Shared:
    """What the parts of a running worker share. `fail` gets an error that stops the worker."""

    client: Client
    options: WorkerOptions
    queues: Mapping[str, QueueOptions]
    counts: Counter[str]
    keeper: LeaseKeeper
    stand_in: StandIn
    fail: Callable[[Exception], None]
    gathering: Gathering = field(default_factory=Gathering)

    def describe(self, lease: Lease) -> str:
        """Name the handler of a lease in the log."""
        log.disabled = False  # a task may have called `dictConfig`, and this is about to be logged
        delivery = lease.delivery
        return (
            f"{self.queues[lease.queue].handler_name(lease.context)} (execution "
            f"{delivery.execution_id}, attempt {delivery.attempt} of {delivery.max_attempts})"
        )
