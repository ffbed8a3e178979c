"""Requests that wait for an execution or workflow to end (`Prefer: wait=`), or for cancellations.

This is how a caller gets a job's result without polling. Every node calls `on_entry` after it has
applied an entry, so a waiter on any node is woken by the entry that ends its execution. Entries
cost nothing extra while no request waits.

Waking carries no result: the request reads the state again. So it is harmless to wake too many, as
the base class does when the node stops or loads a snapshot, whose entries it has never seen.
"""

from collections import deque
from collections.abc import Iterable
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
"""Bounds the memory. A worker that misses a cancellation learns of it by its next heartbeat."""
_WHOLE = -1
"""Takes the place of the nominal time in the key of a workflow."""
_ITEMS = "items"
_REPLY = "reply"
_GONE = frozenset({EventKind.WITHDRAWN, EventKind.PURGED})
"""The events that delete an execution. No end will follow them, so its waiters must wake now."""


class _Limited(Waiters):
    @property
    def has_capacity(self) -> bool:
        """Whether one more request may wait. Each takes a connection, a timer and some memory."""
        return self._count < MAX_WAITING and not self.closed


class CompletionWaiters(_Limited):
    """The requests that wait for an end, for a stream's items or for a reply.

    key in `_waiting`                         woken when
    (job, nominal time)                       the execution ends or is deleted
    (job, nominal time, _ITEMS)               the same, or its streams change
    (job, nominal time, _REPLY, message id)   the same, or the message has its outcome
    (workflow, _WHOLE)                        the workflow ends
    token                                     a wait of that lease may have ended
    """

    # The stream endpoint keeps these counts, and limits its readers by them, not by `has_capacity`.
    readers = sending = 0
    """How many clients are reading a stream, and how many of those are being sent items."""

    def __init__(self) -> None:
        super().__init__()
        self._asked: dict[tuple[int, int], dict[tuple[int, int, str, str], None]] = {}
        """The keys of the requests that wait for a reply, by execution, in order of arrival.

        An execution's end must wake them all, and its event names no message id.
        """

    def on_entry(self, index: int, applied: ApplyResult) -> None:  # noqa: ARG002
        """Wake the waiters whose execution has ended or was deleted."""
        if not self._waiting:
            return
        for kind, state, _, job, nominal_ms, *_ in applied.events:
            # The later kinds are of jobs and workflows, in which these fields mean other things.
            is_of_execution = kind < EventKind.JOB_CREATED
            if is_of_execution and (state in TERMINAL or kind in _GONE):
                self._wake(self._waiting.get((job, nominal_ms), ()))
                if self.readers:
                    self._wake(self._waiting.get((job, nominal_ms, _ITEMS), ()))
                if self._asked:
                    self._wake_askers(job, nominal_ms, "")
        for job, nominal_ms, message_id in applied.events.replied:
            self._wake_askers(job, nominal_ms, message_id)
        for job, nominal_ms in applied.events.streamed:
            self._wake(self._waiting.get((job, nominal_ms, _ITEMS), ()))
        for token in sorted(applied.events.ended_waits):
            self._wake(self._waiting.get(token, ()))
        for workflow in applied.workflows:
            self._wake(self._waiting.get((workflow.id, _WHOLE), ()))

    def _wake_askers(self, job: int, nominal_ms: int, message_id: str) -> None:
        """Wake those that wait for the reply to this message or, without an id, to any."""
        if message_id:
            self._wake(self._waiting.get((job, nominal_ms, _REPLY, message_id), ()))
            return
        for key in self._asked.get((job, nominal_ms), ()):
            self._wake(self._waiting.get(key, ()))

    async def wait_for_reply(self, execution: Execution, message_id: str, seconds: float) -> None:
        """Return when a request may have its outcome, or after `seconds`."""
        identity = execution.job.id, execution.nominal_ms
        key = (*identity, _REPLY, message_id)
        self._asked.setdefault(identity, {})[key] = None
        try:
            await self._wait(key, seconds)
        finally:
            if key not in self._waiting:  # or another request still waits for the same reply
                del self._asked[identity][key]
                if not self._asked[identity]:
                    del self._asked[identity]

    async def wait(self, execution: Execution, seconds: int) -> None:
        """Return when the execution has ended or may have, or after `seconds`."""
        # No entry is applied between this test and the start of the wait, so no end is missed.
        if execution.state not in TERMINAL:
            await self._wait((execution.job.id, execution.nominal_ms), seconds)

    async def wait_for_items(self, execution: Execution, seconds: float) -> None:
        """Return when the execution's streams may have changed or ended, or after `seconds`."""
        # Unlike `wait`, this needs no test: its caller has just found no new items, and no end.
        await self._wait((execution.job.id, execution.nominal_ms, _ITEMS), seconds)

    async def wait_for_leases(self, tokens: Iterable[int], seconds: float) -> None:
        """Return when a wait of one of these leases may have ended, or after `seconds`."""
        await self._wait_for_any(dict.fromkeys(tokens), seconds)

    async def wait_for_workflow(self, workflow: Workflow, seconds: int) -> None:
        """Return when the workflow has ended or may have, or after `seconds`."""
        if workflow.state is WorkflowState.RUNNING:
            await self._wait((workflow.id, _WHOLE), seconds)


class CancelWaiters(_Limited):
    """The workers that wait for their leases to be cancelled, by name.

    Without this wait, a cancelled task would run on until its worker's next heartbeat.
    """

    def __init__(self) -> None:
        super().__init__()
        self._recent: deque[tuple[int, str, str, int]] = deque(maxlen=_RECENT_CANCELLATIONS)
        """The log index, worker, queue and token of each cancellation, oldest first.

        A worker that was between two requests gets from here what it has missed.
        """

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
