"""Lets an inline task that waits for another job give up its key and limits, as in a worker.

The counterpart of `worker.task_waits`. It needs no slots and no timers, because the awaited job
runs inside the wait.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from timeball.client.api.task_waits import wait_report
from timeball.client.errors import Conflict
from timeball.client.handlers.context import ExecutionContext
from timeball.client.messages import ActivityName, CheckpointResult, CheckpointWrite, WaitTarget


@dataclass(eq=False)
class _Wait:
    context: ExecutionContext
    target: WaitTarget
    has_given_up: bool = False


class InlineWaits:
    """The waiting tasks of an inline cluster."""

    def __init__(self, write: Callable[[CheckpointWrite], CheckpointResult]) -> None:
        self._write = write
        self._waits: list[_Wait] = []

    async def around[T](
        self,
        context: ExecutionContext,
        target: WaitTarget,
        _wait_ms: int | None,
        call: Callable[[], Awaitable[T]],
        _blocking: bool,
    ) -> T:
        """Make a call that waits for `target`."""
        wait = _Wait(context, target)
        self._waits.append(wait)
        try:
            return await call()
        finally:
            self._waits.remove(wait)
            if wait.has_given_up:
                self._report(wait, "active")

    def give_up(self) -> None:
        """Give up what the awaited jobs lack. Raises `Conflict` if a wait can never end."""
        # The innermost is first, so that the node knows what the others wait for in the end.
        for wait in self._waits[::-1]:
            result = self._report(wait, "idle")
            if result.problem is not None:
                raise Conflict(result.problem.detail)
            wait.has_given_up |= result.idle

    def _report(self, wait: _Wait, activity: ActivityName) -> CheckpointResult:
        return self._write(wait_report(wait.context.delivery, wait.target, activity))
