"""Skips due executions that expire before they are claimed. (Lease expiry is in `leases/`.)

Nothing is scheduled for a time at which it has already expired, so only due executions need a
timer, whether ready or held back. Each leader rebuilds the timers. An execution bound to a claim in
flight is left to that claim's result.
"""

# Compiled with mypyc.

from collections.abc import Callable, Sequence

from timeball.cluster.dispatch.interfaces import Context
from timeball.cluster.dispatch.proposal_batcher import ProposalBatcher
from timeball.cluster.state.model.expiry import NEVER_MS, expires_ms
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.schema.operations import SkipExpired
from timeball.wheel import Timer, TimingWheel


class Expirer:
    """Expiry timers of due executions, on the due-time clock."""

    def __init__(
        self,
        context: Context,
        *,
        now_ms: int,
        remove: Callable[[Execution], bool],
        reschedule: Callable[[Sequence[Execution]], None],
    ) -> None:
        """`remove` takes an execution out of the ready queue, or returns False if a claim has it.
        `reschedule` receives executions that were not skipped because the clock was set back.
        """
        self._remove = remove
        self._reschedule = reschedule
        self._wheel: TimingWheel[Execution] = TimingWheel(now_ms)
        self._watched: dict[Execution, Timer] = {}
        self._skips: ProposalBatcher[Execution] = ProposalBatcher(
            "skip", context,
            build=lambda executions: SkipExpired(
                [(execution.job.id, execution.nominal_ms) for execution in executions]
            ),
            wanted=_is_scheduled,
            settled=self._settled,
        )  # fmt: skip

    def __len__(self) -> int:
        """Executions that have a timer."""
        return len(self._watched)

    def watch(self, execution: Execution, now_ms: int) -> bool:
        """Skip a due execution when it expires. Return True if it has already expired."""
        at_ms = expires_ms(execution)
        # An update may have moved or removed the expiry.
        self.forget(execution)
        if at_ms == NEVER_MS:
            return False
        # The scheduler then keeps it out of the ready queue, so there is nothing to remove.
        if at_ms <= now_ms:
            self._skips.put(execution)
            return True
        self._watched[execution] = self._wheel.insert(at_ms, execution)
        return False

    def forget(self, execution: Execution) -> None:
        """Cancel the timer of an execution that was claimed, finished or rescheduled."""
        timer = self._watched.pop(execution, None)
        if timer is not None:
            self._wheel.cancel(timer)

    def advance(self, now_ms: int, limit: int) -> bool:
        """Propose skipping up to `limit` expired executions. Return True if more may remain."""
        fired = self._wheel.advance(now_ms, limit)
        for execution in fired:
            del self._watched[execution]
            if self._remove(execution):
                self._skips.put(execution)
        return len(fired) >= limit

    def next_ms(self) -> int | None:
        """When to call `advance` next."""
        return self._wheel.next_expiry()

    def close(self) -> None:
        """Stop at the end of the term."""
        self._skips.close()
        self._watched.clear()

    def _settled(self, executions: Sequence[Execution], _verdicts: Sequence[object]) -> None:
        # The state judges the expiry by log time. One that it has not skipped is in no ready queue
        # and has no timer, so it would be stranded.
        left = [execution for execution in executions if _is_scheduled(execution)]
        if left:
            self._reschedule(left)


def _is_scheduled(execution: Execution) -> bool:
    return execution.state is ExecutionState.SCHEDULED
