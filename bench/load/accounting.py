"""Merges the generators' records and accounts for every execution.

Each acknowledged execution must have exactly one accepted completion, and none may be delivered
early. The check is exact, not sampled.
"""

from __future__ import annotations

import heapq
import itertools
from array import array
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from operator import itemgetter

import msgspec

from timeball.bench.load.plan import Plan
from timeball.bench.load.records import (
    ACKNOWLEDGED,
    MAX_COUNT,
    NEVER,
    REFUSED,
    UNKNOWN,
    SubmitterRecord,
    WorkerRecord,
    numbers,
)


class Account(msgspec.Struct, frozen=True, kw_only=True):
    """The outcomes of a run's executions, including the warm-up."""

    acknowledged: int
    refused: int
    """Creates rejected because the cluster was overloaded. These jobs do not exist."""
    unanswered: int
    """Creates that never got a response. These jobs may or may not exist."""
    delivered: int
    accepted: int
    early: int
    lost: int
    """Acknowledged, and no completion was accepted by the end."""
    double_accepted: int
    """Executions with more than one accepted completion."""
    duplicates: int
    """Sequence numbers delivered with more than one job id: a retried create added a job."""
    redelivered: int
    """Repeated deliveries of an execution, to any worker."""
    later_attempts: int
    stale_refused: int

    @property
    def failures(self) -> list[str]:
        """Return one line for each violation."""
        counts = {
            "early": self.early,
            "lost": self.lost,
            "accepted twice": self.double_accepted,
            "made twice": self.duplicates,
        }
        return [f"{count} executions {what}" for what, count in counts.items() if count]


class Arrivals(msgspec.Struct, frozen=True, kw_only=True):
    """The times at which executions first reached a worker, in order."""

    at_us: array[int]
    """uint64: epoch microseconds."""
    counts: array[int]
    """uint32: the number of executions in the response that arrived at that time."""

    @property
    def count(self) -> int:
        """The number of executions delivered."""
        return sum(self.counts)

    def between(self, first_ms: int, last_ms: int) -> int:
        """Count the deliveries in a half-open time range."""
        first = bisect_left(self.at_us, first_ms * 1000)
        last = bisect_left(self.at_us, last_ms * 1000)
        return sum(self.counts[first:last])


class Merged(msgspec.Struct, frozen=True, kw_only=True):
    """The merged records."""

    account: Account
    arrivals: Arrivals
    lags_us: array[int]
    """uint32 by execution: due time to the first delivery; `NEVER`: none."""
    jobs: array[int]
    tokens: array[int]


def merge(
    plan: Plan,
    start_ms: int,
    workers: Sequence[WorkerRecord],
    submitters: Sequence[SubmitterRecord],
) -> Merged:
    """Merge the records of all generators; the first execution was due at `start_ms`."""
    deliveries = _Deliveries(plan, start_ms)
    for at_ns, delivered in heapq.merge(*map(_answers, workers), key=itemgetter(0)):
        deliveries.add(at_ns, delivered)
    accepts = bytearray(plan.total)
    for worker in workers:
        for number in numbers(worker.accepted, "I"):
            accepts[number] = min(accepts[number] + 1, MAX_COUNT)
    account = _account(plan, workers, submitters, deliveries, accepts)
    return Merged(
        account=account,
        arrivals=Arrivals(at_us=deliveries.at_us, counts=deliveries.firsts),
        lags_us=deliveries.lags_us,
        jobs=deliveries.jobs,
        tokens=deliveries.tokens,
    )


def _answers(worker: WorkerRecord) -> Iterator[tuple[int, tuple[array[int], ...]]]:
    """Yield each response's arrival time and deliveries: numbers, jobs, tokens and due times."""
    columns = (
        numbers(worker.numbers, "I"),
        numbers(worker.jobs, "Q"),
        numbers(worker.tokens, "Q"),
        numbers(worker.dues_ms, "Q"),
    )
    end = 0
    for at_ns, size in zip(
        numbers(worker.arrived_ns, "Q"), numbers(worker.sizes, "I"), strict=True
    ):
        begin, end = end, end + size
        yield at_ns, tuple(column[begin:end] for column in columns)


class _Deliveries:
    """Deliveries by execution. They must be added in time order."""

    def __init__(self, plan: Plan, start_ms: int) -> None:
        self._plan = plan
        self._start_ms = start_ms
        total = plan.total if plan.workers else 0
        self.lags_us: array[int] = array("I", [NEVER]) * total
        self.jobs: array[int] = array("Q", [0]) * total
        self.tokens: array[int] = array("Q", [0]) * total
        self.at_us: array[int] = array("Q")
        self.firsts: array[int] = array("I")
        self.early = 0
        self.duplicates = 0
        self.redelivered = 0

    def add(self, at_ns: int, delivered: tuple[array[int], ...]) -> None:
        lags_us, jobs, tokens = self.lags_us, self.jobs, self.tokens
        at_us = at_ns // 1000
        again = 0
        planned_ms = self._plan.dues_ms(self._start_ms, delivered[0])
        for number, job, token, due_ms, planned in zip(*delivered, planned_ms, strict=True):
            if at_ns < max(planned, due_ms) * 1_000_000:
                self.early += 1
            if lags_us[number] == NEVER:
                lags_us[number] = min(max(0, at_us - planned * 1000), NEVER - 1)
                jobs[number] = job
                tokens[number] = token
                continue
            again += 1
            self.duplicates += jobs[number] != job
        self.redelivered += again
        if again < len(planned_ms):
            self.at_us.append(at_us)
            self.firsts.append(len(planned_ms) - again)


def _account(
    plan: Plan,
    workers: Sequence[WorkerRecord],
    submitters: Sequence[SubmitterRecord],
    deliveries: _Deliveries,
    accepts: bytearray,
) -> Account:
    outcomes = submitters[0].outcomes if submitters else bytes(plan.total)
    for other in submitters[1:]:  # each has its own executions, and nothing for the rest
        outcomes = bytes(map(max, outcomes, other.outcomes))
    attempts = [numbers(worker.attempts, "H") for worker in workers]
    unfinished = zip(outcomes, accepts, strict=True) if workers else ()
    return Account(
        acknowledged=outcomes.count(ACKNOWLEDGED),
        refused=outcomes.count(REFUSED),
        unanswered=outcomes.count(UNKNOWN),
        delivered=sum(deliveries.firsts),
        accepted=plan.total - accepts.count(0),
        early=deliveries.early,
        lost=sum(outcome == ACKNOWLEDGED and not count for outcome, count in unfinished),
        double_accepted=plan.total - accepts.count(0) - accepts.count(1),
        duplicates=deliveries.duplicates,
        redelivered=deliveries.redelivered,
        later_attempts=sum(len(column) - column.count(1) for column in attempts),
        stale_refused=sum(worker.verdicts.get("stale", 0) for worker in workers),
    )


def out_of_order(merged: Merged) -> int:
    """Count the grants that overtook an older job, among executions with the same due time.

    Within one partition the older job goes first. Jobs and grants are both ordered by log position,
    so the arrival order of responses does not matter.
    """
    granted = sorted(
        (token, job) for token, job in zip(merged.tokens, merged.jobs, strict=True) if token
    )
    return sum(later[1] < earlier[1] for earlier, later in itertools.pairwise(granted))
