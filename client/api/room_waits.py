"""Lets the request of a running job wait for room, because accepted work must not die of its lack.

The job waits in its call, so that it starts only once and repeats nothing that it has enqueued.
Like a task in `result`, it gives up the slot or the limits that the jobs of the full queue need.
Where it cannot wait, `durable.base.enqueue_log` has it run again later.
"""

import logging
from collections.abc import Awaitable, Callable

from timeball.client.api import call_deadline
from timeball.client.api.base import BaseClient
from timeball.client.api.blocking_waits import HOLDS_WORKER_LOOP, is_in_worker_loop
from timeball.client.api.running_job import RunningJob
from timeball.client.api.stored_values import StoreCalls
from timeball.client.api.task_waits import as_wait_of_task
from timeball.client.errors import QUEUE_FULL, QUEUE_LEFTOVERS, Conflict, Overloaded
from timeball.client.messages import Problem, WaitTarget
from timeball.client.transport.flow import HttpCall

_log = logging.getLogger("timeball.worker")

OWN_QUEUE_MS = 3_600_000
"""A job waits only this long for the jobs of its own queue: it may take their room or their key."""


def lacks_room(refusal: Overloaded | Problem | None) -> bool:
    """Whether a refusal ends when a queue has room again. Other limits need a change."""
    return refusal is not None and refusal.reason in (QUEUE_FULL, QUEUE_LEFTOVERS)


def can_wait(client: BaseClient, job: RunningJob | None) -> bool:
    """Whether a call of this client may wait for room without a limit."""
    if HOLDS_WORKER_LOOP.get() or (client._is_blocking and is_in_worker_loop()):
        return False  # it would stop all jobs of the worker
    # Without a target, as in a test's inline worker, nothing could free the job's slot.
    return job is not None and job.proxy_target is not None and not job.must_stop


async def send_for_job[T](
    client: StoreCalls,
    job: RunningJob,
    call: HttpCall[T],
    send: Callable[[HttpCall[T]], Awaitable[T]],
) -> T:
    """Send a write of a running job. `call` must be safe to repeat."""
    # A full archive does not refuse the jobs that accepted work starts.
    call = call._replace(prefer=", ".join(filter(None, (call.prefer, "caller=job"))))
    if not call.waits_for_room:
        return await send(call)
    try:
        return await send(call._replace(waits_for_room=False))
    except Overloaded as error:
        first = error
    if lacks_room(first) and can_wait(client, job):
        try:
            return await _wait_for_room(client, job, first, lambda: send(call))
        except Conflict:
            # The worker may have ended the wait during a request, whose repeat finds its outcome.
            # A conflict of the request itself comes again.
            pass
        finally:
            call_deadline.renew()
    elif lacks_room(first) and job.enqueues().can_start_over(job):
        raise first
    return await send(call)


async def _wait_for_room[T](
    client: StoreCalls, job: RunningJob, first: Overloaded, send: Callable[[], Awaitable[T]]
) -> T:
    # If the whole cluster is full, the jobs that this one can make way for are those of its queue.
    queue = first.queue or job.delivery.queue
    by_ms = client._policy.now_ms() + OWN_QUEUE_MS

    async def repeat() -> T:
        refusal = first
        while True:
            await client._pause(refusal.retry_after_ms)
            call_deadline.renew()
            try:
                return await send()  # which keeps trying for the client's timeout
            except Overloaded as error:
                may_be_cause = error.reason == QUEUE_FULL and error.queue == job.delivery.queue
                if job.must_stop or (may_be_cause and client._policy.now_ms() >= by_ms):
                    raise
                refusal = error
            _log.info("execution %s waits for room: %s", job.delivery.execution_id, refusal.detail)

    if first.reason == QUEUE_LEFTOVERS:  # no job that starts would free it
        return await repeat()
    return await as_wait_of_task(client, WaitTarget(room_in=queue), None, repeat)
