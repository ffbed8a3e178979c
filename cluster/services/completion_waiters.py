"""Requests that wait for an execution or workflow to end (`Prefer: wait=`), or for cancellations.

A waiter is woken by the log entry that ends its execution. Entries cost nothing extra while no
request waits.
"""

from __future__ import annotations

from collections import deque
from itertools import takewhile

from timeball.cluster.derived.event_log import Waiters
from timeball.cluster.state.machine import ApplyResult
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.model.workflows import Workflow, WorkflowState

MAX_WAITING = 4_096
"""Requests that may wait on one node; the same limit as for strong reads."""

_RECENT_CANCELLATIONS = 10_000
_WHOLE = -1
"""Takes the place of the nominal time in the key of a workflow."""
_ITEMS = "items"
_REPLY = "reply"
_GONE = frozenset({EventKind.WITHDRAWN, EventKind.PURGED})


class _Limited(Waiters):
    @property
    def has_capacity(self) -> bool:
        """Whether one more request may wait."""
        return self._count < MAX_WAITING and not self.closed


class CompletionWaiters(_Limited):
    """The requests that wait for an end, by job id and nominal time, or for a stream's items."""

    readers = sending = 0
    """How many clients are reading a stream, and how many of those are being sent items."""

    def __init__(self) -> None:
        super().__init__()
        self._asked: dict[tuple[int, int], dict[tuple[int, int, str, str], None]] = {}
        """The keys of the requests that wait for a reply, by execution, in order of arrival."""

    def on_entry(self, index: int, applied: ApplyResult) -> None:  # noqa: ARG002
        """Wake the waiters whose execution has ended or was deleted."""
        if not self._waiting:
            return
        for what, state, _, job, nominal_ms, *_ in applied.events:
            if what < EventKind.JOB_CREATED and (state in TERMINAL or what in _GONE):
                self._wake(self._waiting.get((job, nominal_ms), ()))
                if self.readers:
                    self._wake(self._waiting.get((job, nominal_ms, _ITEMS), ()))
                if self._asked:
                    self._wake_askers(job, nominal_ms, "")
        for job, nominal_ms, message_id in applied.events.replied:
            self._wake_askers(job, nominal_ms, message_id)
        for job, nominal_ms in applied.events.streamed:
            self._wake(self._waiting.get((job, nominal_ms, _ITEMS), ()))
        for workflow in applied.workflows:
            self._wake(self._waiting.get((workflow.id, _WHOLE), ()))

    def _wake_askers(self, job: int, nominal_ms: int, message_id: str) -> None:
        one = ((job, nominal_ms, _REPLY, message_id),)
        for key in one if message_id else self._asked.get((job, nominal_ms), ()):
            self._wake(self._waiting.get(key, ()))

    async def wait_for_reply(self, execution: Execution, message_id: str, seconds: float) -> None:
        """Return when a request may have its outcome, or after `seconds`."""
        identity = execution.job.id, execution.nominal_ms
        key = (*identity, _REPLY, message_id)
        self._asked.setdefault(identity, {})[key] = None
        try:
            await self._wait(key, seconds)
        finally:
            if key not in self._waiting:
                del self._asked[identity][key]
                if not self._asked[identity]:
                    del self._asked[identity]

    async def wait(self, execution: Execution, seconds: int) -> None:
        """Return when the execution has ended or may have, or after `seconds`."""
        if execution.state not in TERMINAL:
            await self._wait((execution.job.id, execution.nominal_ms), seconds)

    async def wait_for_items(self, execution: Execution, seconds: float) -> None:
        """Return when the execution's streams may have changed or ended, or after `seconds`."""
        await self._wait((execution.job.id, execution.nominal_ms, _ITEMS), seconds)

    async def wait_for_workflow(self, workflow: Workflow, seconds: int) -> None:
        """Return when the workflow has ended or may have, or after `seconds`."""
        if workflow.state is WorkflowState.RUNNING:
            await self._wait((workflow.id, _WHOLE), seconds)


class CancelWaiters(_Limited):
    """The workers that wait for their leases to be cancelled, by name."""

    def __init__(self) -> None:
        super().__init__()
        self._recent: deque[tuple[int, str, str, int]] = deque(maxlen=_RECENT_CANCELLATIONS)
        """The log index, worker, queue and token of each, for workers between two requests."""

    def on_entry(self, index: int, applied: ApplyResult) -> None:
        """Wake the workers whose leases the entry has cancelled."""
        for worker, queue, token in applied.events.cancelled_leases:
            self._recent.append((index, worker, queue, token))
            self._wake(self._waiting.get(worker, ()))

    async def wait(self, worker: str, after: int, wait_ms: int) -> list[tuple[str, int]]:
        """Return the queue and token of a worker's leases that were cancelled after a log index."""
        if wait_ms and not self._since(worker, after):
            await self._wait(worker, wait_ms / 1_000)
        return self._since(worker, after)

    def _since(self, worker: str, after: int) -> list[tuple[str, int]]:
        newer = takewhile(lambda each: each[0] > after, reversed(self._recent))
        return [(queue, token) for _, holder, queue, token in newer if holder == worker]
