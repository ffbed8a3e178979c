"""Judges rates and holds by the times at which functions really start in their workers.

Users leave a margin for the way to the work (guides/limits.md). So a start is left out if the
network or a stopped process has delayed it. The time that a job waits in its worker is no excuse.
A reserved last attempt must wait for the response to its `start`, so that is a part of its way.

The other starts must obey rates and holds within 150 ms.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Any, NamedTuple

from support.sim.checks.mixed import MixedChecker
from support.sim.clients.base import MIXED_QUEUES, Environment
from support.sim.loop import Process
from support.sim.mixed.draws import METERED, RATE
from timeball.client import Client, ExecutionContext
from timeball.client.messages import Hold, Report
from timeball.cluster.state.model.run_facts import limits_of

MAX_TRANSIT_MS = 100
MARGIN_MS = MAX_TRANSIT_MS + 50


class _Arrival(NamedTuple):
    at_ms: int
    process: Process
    stopped_s: float
    """How long that process had been stopped until then."""


class StartsChecker:
    """Follows the first start of each attempt of the mixed jobs."""

    def __init__(self, around: Environment, jobs: MixedChecker) -> None:
        self._around, self._jobs = around, jobs
        self._arrivals: dict[int, _Arrival] = {}
        self._confirmation_ms: dict[int, int] = {}
        """By token: the time from its first `start` request to the response."""
        self._starts: defaultdict[object, list[int]] = defaultdict(list)
        """By queue or key of a limit: a time for each unit of cost."""

    def watch(self, client: Client, process: Process) -> None:
        """Note when each lease, and the response to its `start`, reaches this client's worker."""
        call, start = client._call, client.start
        first_sent_ms: dict[int, int] = {}

        async def watched(*arguments: Any, **named: Any) -> Any:
            response = await call(*arguments, **named)
            for each in getattr(response, "executions", ()):
                arrival = _Arrival(self._around.true_ms(), process, self._stopped_s(process))
                self._arrivals[each.token] = arrival
            return response

        async def timed_start(items: Sequence[Hold]) -> list[Report]:
            for each in items:
                first_sent_ms.setdefault(each.token, self._around.true_ms())
            reports = await start(items)
            for each in items:
                took_ms = self._around.true_ms() - first_sent_ms[each.token]
                self._confirmation_ms[each.token] = took_ms
            return reports

        client._call = watched
        client.start = timed_start

    def _stopped_s(self, process: Process) -> float:
        return self._around.loop.time() - process.running_s

    def started(self, context: ExecutionContext) -> None:
        """A task's function is called for this job."""
        run, now_ms = self._jobs.runs[context.execution_id], self._around.true_ms()
        is_new = not run.started_token or run.failed_token >= run.started_token != context.token
        run.started_token = max(run.started_token, context.token)
        # Rates count no resumption (reference/edge-cases/queues.md), and no clean-up
        # (reference/edge-cases/durable-tasks.md).
        if not is_new or run.execution.cleans_up or not self._is_prompt(context.token):
            return
        if context.queue == MIXED_QUEUES[1]:
            self._count(context.queue, 1, run.id)
        for use in limits_of(run.execution):
            if self._around.named_limits.was_held(use, now_ms - MARGIN_MS, now_ms):
                self._around.violated(f"start_held: {run.id} starts although {use} is held")
            if use.limit == METERED:
                self._count((use.limit, use.key), use.cost, run.id)

    def _is_prompt(self, token: int) -> bool:
        arrival, leased = self._arrivals[token], self._jobs.state.leased.get(token)
        if leased is None or self._around.earliest_lead_ms:  # the cluster lacks the true time
            return False
        was_stopped = self._stopped_s(arrival.process) > arrival.stopped_s + 0.001
        transit_ms = arrival.at_ms - leased.latest.claimed_ms + self._confirmation_ms.get(token, 0)
        return transit_ms <= MAX_TRANSIT_MS and not was_stopped

    def _count(self, subject: object, cost: int, execution_id: str) -> None:
        now_ms, starts = self._around.true_ms(), self._starts[subject]
        starts += [now_ms] * cost
        recent = [now_ms - at_ms for at_ms in starts if now_ms - at_ms < RATE.per_ms - MARGIN_MS]
        self._jobs.counts["starts that reach a rate"] += len(recent) == RATE.executions
        if len(recent) > RATE.executions:
            self._around.violated(
                f"start_rate: with {execution_id}, {subject} has had starts {recent} ms ago"
            )
