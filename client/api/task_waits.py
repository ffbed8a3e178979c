"""Passes a task's wait for another job to its worker, which keeps it from hanging a queue.

The worker's side is `worker.task_waits`.
"""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any

from timeball.client.api.base import BaseClient
from timeball.client.messages import (
    WATCH_CHECKPOINT,
    ActivityName,
    CheckpointWrite,
    Delivery,
    WaitTarget,
    WaitWatch,
)
from timeball.client.runtime.running import calling_execution

WAITER: ContextVar[Any] = ContextVar("timeball_waiter", default=None)
"""The execution for which a worker makes a call that comes from a pool's thread or a process."""


def requesting_job() -> Any:
    """Return the execution for which the current call is made, or None."""
    return calling_execution() or WAITER.get()


async def as_wait_of_task[T](
    client: BaseClient, target: WaitTarget, wait_ms: int | None, wait: Callable[[], Awaitable[T]]
) -> T:
    """Return what `wait` returns. In a task, raises `Conflict` if that could never happen."""
    context = requesting_job()
    # A test's inline worker and a task's process have no target.
    worker = getattr(getattr(context, "worker_access", None), "target", None)
    if (
        worker is None
        or context.queue not in worker.waits
        or (wait_ms is not None and wait_ms <= 0)
    ):
        return await wait()
    if client.connection_settings.urls != worker.client.connection_settings.urls:
        return await wait()  # the job is in another cluster
    waits = worker.waits[context.queue]
    result: T = await waits.around(context, target, wait_ms, wait, client._is_blocking)
    return result


def wait_report(delivery: Delivery, target: WaitTarget, activity: ActivityName) -> CheckpointWrite:
    """Return the write by which a worker reports what a task waits for, and whether it is idle."""
    watch = WaitWatch(activity=activity, awaits=target)
    return CheckpointWrite(delivery.execution_id, delivery.token, WATCH_CHECKPOINT, watch=watch)
