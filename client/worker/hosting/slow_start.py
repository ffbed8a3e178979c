"""Says why a worker does not start, while the user's module or start-up hook blocks it."""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

from timeball.client.runtime.logs import enable_own_loggers
from timeball.client.transport import guards
from timeball.client.worker.hosting.locations import location_in, stack_of

log = logging.getLogger("timeball.worker")

NOTICE_S = 15.0
_NOT_THE_APPLICATION = {"timeball", *sys.stdlib_module_names}


@contextmanager
def explaining_delay(activity: str, remedy: str, hint: str = "") -> Iterator[None]:
    """Log at once if the block waits for a job, and every `NOTICE_S` where it is, with `hint`.

    The wait is not refused, because another worker may run that job.
    """
    thread = threading.current_thread()
    ended = threading.Event()
    has_waited = False
    callers = len(stack_of(thread)) - 3  # all but `__enter__`, this generator and `stack_of`

    # The callers' frames are skipped: the line that starts the worker is not the one that blocks.
    def line() -> str:
        return location_in(each for each in stack_of(thread)[callers:] if _is_application(each[0]))

    def before_wait() -> None:
        nonlocal has_waited
        if not has_waited:
            has_waited = True
            _warn(
                f"{line() or 'a call'} waits for a job while this process is {activity}, so it "
                f"hangs unless another worker runs that job; {remedy}"
            )

    def watch() -> None:
        while not ended.wait(NOTICE_S):
            where = line()  # none while an async hook awaits
            _warn(f"this process is still {activity}" + (where and f", at {where}{hint}"))

    # A timer of the event loop would not run while an import or a plain hook blocks.
    threading.Thread(target=watch, name="timeball-start", daemon=True).start()
    guards.BEFORE_WAIT.append(before_wait)
    try:
        yield
    finally:
        guards.BEFORE_WAIT.remove(before_wait)
        ended.set()


def _is_application(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).partition(".")[0] not in _NOT_THE_APPLICATION


def _warn(text: str) -> None:
    enable_own_loggers()  # the module may have configured logging
    log.warning("%s", text)
