"""Postpones a call, such as a warning that the program's next lines may make needless."""

from __future__ import annotations

import atexit
import os
import threading
from collections.abc import Callable


def soon_or_at_exit(action: Callable[[], None], delay_s: float) -> None:
    """Call `action` once: in another thread after the delay, or when the process exits before."""
    pid = os.getpid()
    first = threading.Lock()

    def call_once() -> None:
        # A forked child inherits the exit handlers.
        if os.getpid() == pid and first.acquire(blocking=False):
            action()

    timer = threading.Timer(delay_s, call_once)
    timer.daemon = True
    try:
        timer.start()
    except RuntimeError:  # the process is exiting, or can have no more threads
        action()
    else:
        atexit.register(call_once)
