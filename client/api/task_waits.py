"""Passes a task's wait for another job to its worker, which keeps it from hanging a queue.

The worker's side is `worker.task_waits`.
"""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar

from timeball.client.api.base import BaseClient
from timeball.client.api.running_job import RunningJob, calling_job
from timeball.client.messages import (
    WATCH_CHECKPOINT,
    ActivityName,
    CheckpointWrite,
    Delivery,
    WaitTarget,
    WaitWatch,
)

WAITER: ContextVar[RunningJob | None] = ContextVar("timeball_waiter", default=None)
"""The execution for which a worker makes a call that comes from a pool's thread or a process."""


def requesting_job() -> RunningJob | None:
    """Return the execution for which the current call is made, or None."""
    return calling_job() or WAITER.get()


async def as_wait_of_task[T](
    client: BaseClient, target: WaitTarget, wait_ms: int | None, wait: Callable[[], Awaitable[T]]
) -> T:
    """Return what `wait` returns. In a task, raises `Conflict` if that could never happen."""
    context = requesting_job()
    worker = None if context is None else context.proxy_target
    if context is None or worker is None or (wait_ms is not None and wait_ms <= 0):
        return await wait()
    if (waits := worker.waits.get(context.delivery.queue)) is None:
        return await wait()
    if client.connection_settings.urls != worker.urls:
        return await wait()  # the job is in another cluster
    result: T = await waits.around(context, target, wait_ms, wait, client._is_blocking)
    return result


def wait_report(delivery: Delivery, target: WaitTarget, activity: ActivityName) -> CheckpointWrite:
    """Return the write by which a worker reports what a task waits for, and whether it is idle."""
    watch = WaitWatch(activity=activity, awaits=target)
    return CheckpointWrite(delivery.execution_id, delivery.token, WATCH_CHECKPOINT, watch=watch)
