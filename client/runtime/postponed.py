"""Postpones a call, such as a warning that the program's next lines may make needless."""

import atexit
import os
import threading
from collections.abc import Callable


class _Postponed(threading.Timer):
    """The thread of a `soon_or_at_exit`."""


def end_postponing_threads() -> None:
    """Leave the calls of `soon_or_at_exit` to the exit, so that this process can fork safely."""
    for thread in threading.enumerate():
        if isinstance(thread, _Postponed):
            thread.cancel()
            thread.join()


def soon_or_at_exit(action: Callable[[], None], delay_s: float) -> None:
    """Make a call once: in another thread after the delay, or when the process exits before."""
    pid = os.getpid()
    first = threading.Lock()

    def call_once() -> None:
        # A forked child inherits the exit handlers.
        if os.getpid() == pid and first.acquire(blocking=False):
            action()

    timer = _Postponed(delay_s, call_once)
    timer.daemon = True
    try:
        timer.start()
    except RuntimeError:  # the process is exiting, or can have no more threads
        action()
    else:
        atexit.register(call_once)
