"""Says why a worker does not start, while the user's module or start-up hook blocks it."""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from timeball.client.runtime.logs import enable_own_loggers
from timeball.client.transport import guards
from timeball.client.worker.hosting.locations import location_of_frame

log = logging.getLogger("timeball.worker")

NOTICE_S = 15.0


@contextmanager
def explaining_delay(activity: str, remedy: str) -> Iterator[None]:
    """Log at once if the block waits for a job, and every `NOTICE_S` where it is.

    The wait is not refused, because another worker may run that job.
    """
    thread, ended, has_waited = threading.get_ident(), threading.Event(), False

    def before_wait() -> None:
        nonlocal has_waited
        if not has_waited:
            has_waited = True
            _warn(
                f"{_line_of(thread)} waits for a job while this process is {activity}, so it hangs "
                f"unless another worker runs that job; {remedy}"
            )

    def watch() -> None:
        while not ended.wait(NOTICE_S):
            _warn(f"this process is still {activity}, at {_line_of(thread)}")

    threading.Thread(target=watch, name="timeball-start", daemon=True).start()
    guards.BEFORE_WAIT.append(before_wait)
    try:
        yield
    finally:
        guards.BEFORE_WAIT.remove(before_wait)
        ended.set()


def _line_of(thread: int) -> str:
    return location_of_frame(sys._current_frames().get(thread))


def _warn(text: str) -> None:
    enable_own_loggers()  # the module may have configured logging
    log.warning("%s", text)
