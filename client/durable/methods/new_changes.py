"""Keeps a replay from making an enqueue, a message or another change that the task never reached.

A replay may be faster than the run that a time limit or a cancellation has cut short. A change that
is not in the enqueue log then lies beyond that point, and is stopped like a new durable call. While
stored calls are still to be made, the change may instead precede them, with other arguments or
after a deploy. It waits for other branches to make them. If they do not, it gets a warning, and
`catch_up` decides whether it is made or the run is parked.
"""

import asyncio

from timeball.client.durable.replay.cleanup import CleanupPoint
from timeball.client.durable.replay.time_limits import TimeLimits
from timeball.client.handlers.context import ExecutionContext
from timeball.client.messages.internal_records import CHANGE
from timeball.client.transport.scopes import current_loop

_CHECK_S = 0.05
_MAX_CHECKS = 100


async def stop_if_unreached(
    context: ExecutionContext, time_limits: TimeLimits, cleanup: CleanupPoint, blocking: bool
) -> None:
    """Return if the caller may make a new change. With `blocking` it never suspends."""
    # A plain handler is cancelled by `ExecutionCancelled`, and an async one by asyncio's error.
    is_thread = current_loop() is None
    task = None if blocking or is_thread else asyncio.current_task()
    is_cancelled = not cleanup.allows_new(is_thread)
    expiring = [limit for limit in time_limits.around() if limit.must_expire()]
    if not (is_cancelled or expiring):
        return
    # Without a task the caller cannot await, so it checks only once.
    for _ in range(1 if task is None else _MAX_CHECKS):
        if limit := next((each for each in expiring if each.has_only_sleeps_left()), None):
            # If the limit's timer covers this task, it cancels the task instead.
            if task is None or limit.applies_by_raising(task):
                raise limit.expire_by_raising()
            await limit.until_expired()
        elif is_cancelled and cleanup.has_only_sleeps_left():
            if task is None:
                cleanup.raise_now(is_thread)
            # The other branches first replay what they can, so that their `finally` blocks run too.
            await time_limits.waits.until_cancelled(CHANGE, task, cleanup)
        elif task is not None:
            await asyncio.sleep(_CHECK_S)
    context.warn(
        "a replay has come to a new enqueue, message or other change, although an earlier run was "
        "cut short by a time limit or a cancellation and may never have got that far. Make the "
        "call in a checkpoint"
    )
