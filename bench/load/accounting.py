"""Merges the generators' records and accounts for every execution.

Each acknowledged execution must have exactly one accepted completion, and none may be delivered
early. The check is exact, not sampled.
"""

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


class Merged:
    """The merged records of all generators. The first execution was due at `start_ms`."""

    def __init__(
        self,
        plan: Plan,
        start_ms: int,
        workers: Sequence[WorkerRecord],
        submitters: Sequence[SubmitterRecord],
    ) -> None:
        self._plan = plan
        self._start_ms = start_ms
        total = plan.total if plan.workers else 0
        self.lags_us: array[int] = array("I", [NEVER]) * total
        """By execution: due time to the first delivery; `NEVER`: none."""
        self.jobs: array[int] = array("Q", [0]) * total
        self.tokens: array[int] = array("Q", [0]) * total
        self.arrivals_us: array[int] = array("Q")
        """The times at which executions first reached a worker, in order."""
        self._firsts: array[int] = array("I")
        """The number of such executions at each of those times."""
        self._early = self._duplicates = self._redelivered = 0
        # Responses are taken in time order across workers, so the lag is that of the first
        # delivery.
        for at_ns, delivered in heapq.merge(*map(_answers, workers), key=itemgetter(0)):
            self._add(at_ns, delivered)
        self.account = self._account(workers, submitters)

    def arrived_between(self, first_ms: int, last_ms: int) -> int:
        """Count the first deliveries in a half-open time range."""
        first = bisect_left(self.arrivals_us, first_ms * 1000)
        last = bisect_left(self.arrivals_us, last_ms * 1000)
        return sum(self._firsts[first:last])

    def _add(self, at_ns: int, delivered: tuple[array[int], ...]) -> None:
        lags_us = self.lags_us
        jobs = self.jobs
        tokens = self.tokens
        at_us = at_ns // 1000
        again = 0
        planned_ms = self._plan.dues_ms(self._start_ms, delivered[0])
        for number, job, token, due_ms, planned in zip(*delivered, planned_ms, strict=True):
            # The plan's time counts too, so a cluster that reports a wrong due time cannot hide it.
            if at_ns < max(planned, due_ms) * 1_000_000:
                self._early += 1
            if lags_us[number] == NEVER:
                # The array is unsigned, and `NEVER` is reserved. An early delivery was counted
                # above.
                lags_us[number] = min(max(0, at_us - planned * 1000), NEVER - 1)
                jobs[number] = job
                tokens[number] = token
                continue
            again += 1
            if jobs[number] != job:
                self._duplicates += 1
        self._redelivered += again
        if again < len(planned_ms):
            self.arrivals_us.append(at_us)
            self._firsts.append(len(planned_ms) - again)

    def _account(
        self, workers: Sequence[WorkerRecord], submitters: Sequence[SubmitterRecord]
    ) -> Account:
        total = self._plan.total
        accepts = bytearray(total)
        for number in itertools.chain.from_iterable(worker.accepted for worker in workers):
            # A byte would overflow, and only zero, one and more have to be told apart.
            accepts[number] = min(accepts[number] + 1, MAX_COUNT)
        outcomes = submitters[0].outcomes if submitters else bytearray(total)
        for other in submitters[1:]:  # each has its own executions, and nothing for the rest
            outcomes = bytearray(map(max, outcomes, other.outcomes, strict=True))
        # A run without workers only creates jobs, so none of them counts as lost.
        unfinished = zip(outcomes, accepts, strict=True) if workers else ()
        return Account(
            acknowledged=outcomes.count(ACKNOWLEDGED),
            refused=outcomes.count(REFUSED),
            unanswered=outcomes.count(UNKNOWN),
            delivered=sum(self._firsts),
            accepted=total - accepts.count(0),
            early=self._early,
            lost=sum(outcome == ACKNOWLEDGED and not count for outcome, count in unfinished),
            double_accepted=total - accepts.count(0) - accepts.count(1),
            duplicates=self._duplicates,
            redelivered=self._redelivered,
            later_attempts=sum(len(one.attempts) - one.attempts.count(1) for one in workers),
            stale_refused=sum(worker.verdicts["stale"] for worker in workers),
        )


def _answers(worker: WorkerRecord) -> Iterator[tuple[int, tuple[array[int], ...]]]:
    """Yield each response's arrival time and deliveries: numbers, jobs, tokens and due times."""
    columns = (worker.numbers, worker.jobs, worker.tokens, worker.dues_ms)
    end = 0
    for at_ns, size in zip(worker.arrived_ns, worker.sizes, strict=True):
        begin = end
        end = end + size
        yield at_ns, tuple(column[begin:end] for column in columns)


def out_of_order(merged: Merged) -> int:
    """Count the grants that overtook an older job, among executions with the same due time.

    Within one partition the older job goes first. Jobs and grants are both ordered by log position,
    so the arrival order of responses does not matter.
    """
    granted = sorted(
        (token, job) for token, job in zip(merged.tokens, merged.jobs, strict=True) if token
    )
    return sum(later[1] < earlier[1] for earlier, later in itertools.pairwise(granted))
