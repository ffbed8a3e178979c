"""Recognises the requests of a running job, which must not die for lack of room."""

from contextvars import ContextVar
from typing import Any

from timeball.client.api.blocking_waits import WORKER_LOOP
from timeball.client.errors import QUEUE_FULL, QUEUE_LEFTOVERS, Overloaded
from timeball.client.runtime.running import WATCH, calling_execution
from timeball.client.transport.scopes import loop_and_thread

PROXIED_FOR: ContextVar[Any] = ContextVar("timeball_proxied_for", default=None)
"""The execution whose handler, in another process, has had its worker make the current call."""


def requesting_job() -> Any:
    """Return the execution for which the current call is made, or None."""
    return calling_execution() or PROXIED_FOR.get()


def keeps_waiting(refusal: Overloaded, queue: str) -> bool:
    """Whether the caller is a job that should wait for room in `queue` rather than fail.

    Each queue has its own slots in a worker, so the wait holds up only the caller's queue.
    """
    running = requesting_job()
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
