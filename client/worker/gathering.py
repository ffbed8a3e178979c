"""Decides when a busy worker delays its next claim, so that the claim gets more jobs.

Jobs that are enqueued one at a time reach a waiting claim in twos and threes. The claim and its
report then cost more than short handlers do. So in a *flow*, a queue has a single claim, which is
sent two commits after the previous response (decision 0028).

A queue is in a flow while its recent rate lets that delay gather at least `_MIN_GAIN` jobs. Even
then, the next claim is sent at once:

- after a response with a single job, because few are coming;
- after a full response, because more are waiting;
- unless the response has `may_gather`. Only the leader knows of a backlog, of limits and of
  scheduled jobs. It sets that only for a worker with short handlers and several slots.

A report or a checkpoint that can make another job due ends all flows, before it is sent. So a claim
is waiting when the next step of a workflow, a child or its parent becomes due.

A *crowded* leader wants fewer requests from the workers that do not prefetch (decision 0058). Their
queue then has a single claim, and the successes of that response's jobs wait `HOLD_S` for others.
While other workers' claims wait in line, the worker spends most of its own wait at home. Slots
become free meanwhile, so its next claim is larger.
"""

import asyncio
from dataclasses import dataclass

from timeball.client.messages import CheckpointWrite, Claimed, Success
from timeball.client.worker.lease import Lease

MAX_DELAY_S = 0.012
HOLD_S = 0.05
MAX_REST_S = 0.1
_REST_SHARE = 0.8
_LEASE_LEFT_MS = 500
_DELAY_COMMITS = 2
_MIN_GAIN = 4
"""Below this, the delay saves little. A few callers that wait for their results stay below it."""
_WINDOW_S = 0.1
"""A rate is measured over at least this long. A new flow has none until then."""


@dataclass(slots=True)
class _Flow:
    """The rate at which a queue's claims are granted jobs."""

    window_began_s: float
    jobs: int = 0
    jobs_per_s: float = 0.0

    def add(self, jobs: int, now_s: float) -> None:
        self.jobs += jobs
        if (window_s := now_s - self.window_began_s) >= _WINDOW_S:
            self.jobs_per_s = self.jobs / window_s
            self.jobs = 0
            self.window_began_s = now_s


class Gathering:
    """The flows of one worker's queues. A step in one queue may have its successor in another."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._flows: dict[str, _Flow] = {}
        self._flows_ended: asyncio.Future[None] = self._loop.create_future()

    def delay_after(self, queue: str, claimed: Claimed, size: int, commit_s: float) -> float:
        """Record the response to a claim for `size` jobs. Return the next one's delay, or 0."""
        if not claimed.may_gather:
            self._flows.pop(queue, None)
            return 0.0
        now_s = self._loop.time()
        if queue not in self._flows:
            self._flows[queue] = _Flow(now_s)
        flow = self._flows[queue]
        granted = len(claimed.executions)
        flow.add(granted, now_s)
        delay_s = min(_DELAY_COMMITS * commit_s, MAX_DELAY_S)
        if 1 < granted < size and flow.jobs_per_s * delay_s >= _MIN_GAIN:
            return delay_s
        return 0.0

    async def wait(self, delay_s: float) -> None:
        """Wait for this long, or until the flows are ended."""
        # Unlike `wait_for`, this does not cancel the future, which all queues share.
        await asyncio.wait([self._flows_ended], timeout=delay_s)

    def before_reports(self, leases: list[Lease]) -> None:
        """End the flows if the outcome of one of these leases can make another job due."""
        if self._flows and any(map(_may_have_successor, leases)):
            self._end_flows()

    def before_checkpoint(self, write: CheckpointWrite) -> None:
        """End the flows if a checkpoint starts a child, or replies to a run that may be waiting."""
        if self._flows and (write.job is not None or write.reply_to is not None):
            self._end_flows()

    def _end_flows(self) -> None:
        self._flows.clear()
        self._flows_ended.set_result(None)
        self._flows_ended = self._loop.create_future()


def rest_after(idle_s: float, commit_s: float) -> float:
    """Return the pause before a claim, if the previous one and its pause together took `idle_s`."""
    in_line_s = max(idle_s - _DELAY_COMMITS * commit_s, 0)
    return min(_REST_SHARE * in_line_s, MAX_REST_S)


def may_wait_for_others(lease: Lease, success: Success, now_ms: int) -> bool:
    """Whether to hold a success that the leader has allowed to be held.

    The leader cannot know what the handler went on to do, nor of a task's very first wait.
    """
    # A caller may be waiting for a result, as a successor does for its job.
    if success.result is not None or _may_have_successor(lease):
        return False
    return lease.deadline_ms - now_ms > _LEASE_LEFT_MS  # or a timeout could overtake it


def _may_have_successor(lease: Lease) -> bool:
    delivery = lease.delivery
    context = lease.context
    if delivery.step is not None or context.follow_ups is not None:
        return True
    return delivery.durable is not None or context.durable is not None
