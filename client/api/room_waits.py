"""Decides whether an enqueue goes on waiting for room after its timeout, because a job makes it."""

from timeball.client.api.blocking_waits import WORKER_LOOP
from timeball.client.errors import QUEUE_FULL, QUEUE_LEFTOVERS, Overloaded
from timeball.client.runtime.running import WATCH, calling_execution
from timeball.client.transport.scopes import loop_and_thread


def keeps_waiting(refusal: Overloaded, queue: str) -> bool:
    """Whether the caller is a job that should wait for room in `queue` rather than fail.

    Each queue has its own slots in a worker, so the wait holds up only the caller's queue.
    """
    running = calling_execution()
    if running is None or running.must_stop:
        return False
    here = loop_and_thread()
    if WATCH.get() is not None and here is not None and here == WORKER_LOOP.get():
        return False  # this blocking call would stop all jobs of the worker
    if refusal.reason == QUEUE_FULL:
        # The jobs that fill a queue may need the caller's slot, or its place in a limit. So a job
        # that has another attempt gives those up, and none waits for its own queue.
        is_last_attempt = running.attempt >= running.max_attempts
        return is_last_attempt and bool(queue != running.delivery.queue)
    return refusal.reason == QUEUE_LEFTOVERS
