"""Records which threads a plain handler has started, so that a durable wait knows of them.

Python keeps no such record, so `Thread.start` is wrapped in a process that runs handlers.
"""

from __future__ import annotations

import functools
import threading
from threading import Thread
from weakref import WeakKeyDictionary

from timeball.client.handlers.context import CURRENT, ExecutionContext
from timeball.client.handlers.durable_methods import INSIDE

HANDLER_THREADS: dict[ExecutionContext, Thread] = {}
"""The threads in which plain handlers are running."""
_STARTED: WeakKeyDictionary[Thread, tuple[str, int]] = WeakKeyDictionary()
"""The execution id and the token of the handler that has started each thread."""
_lock = threading.Lock()


@functools.cache
def observe_threads() -> None:
    """Record the threads that handlers start from now on, except in a checkpoint's function."""
    start = Thread.start

    @functools.wraps(start)
    def recording(thread: Thread) -> None:
        context = CURRENT.get(None)
        if context is not None and context in HANDLER_THREADS and INSIDE.get() is None:
            with _lock:
                _STARTED[thread] = context.execution_id, context.token
        start(thread)

    Thread.start = recording  # type: ignore[method-assign, assignment]


def threads_of(context: ExecutionContext) -> list[Thread]:
    """Return the threads that a handler has started. Timeball's own are left out."""
    if not _STARTED:
        return []
    with _lock:
        started = list(_STARTED.items())
    own = [thread for thread, lease in started if lease == (context.execution_id, context.token)]
    return [thread for thread in own if not thread.name.startswith(("timeball-", "soft-timeout"))]
