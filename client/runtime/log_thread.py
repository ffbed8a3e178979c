"""Lets a thread that keeps leases log without waiting for the log.

Any call of `logging` can block: on a pipe that nobody reads, or on a lock that a blocked task
holds. So such a thread passes its calls to a second one. Other threads log as usual, because an
application's log handler may need their event loop or their context.
"""

import logging
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from queue import SimpleQueue
from typing import Any

MAX_WAITING = 1_000
"""Further records are dropped."""
_FLUSH_S = 1.0

_Calls = SimpleQueue[Callable[[], object] | None]


class _OfThread(threading.local):
    calls: _Calls | None = None


_of_thread = _OfThread()


@contextmanager
def logging_in_background() -> Iterator[None]:
    """Give this thread a second one for the block, which runs what `defer` gets."""
    calls = _Calls()
    thread = threading.Thread(target=_run, args=[calls], name="timeball-log", daemon=True)
    thread.start()
    _of_thread.calls = calls
    try:
        yield
    finally:
        _of_thread.calls = None
        calls.put(None)
        # The log may be blocked for good. The thread is a daemon, so it can be left behind.
        thread.join(_FLUSH_S)


def defer(call: Callable[[], object]) -> None:
    """Run a call after this thread's earlier records. Without a second thread, run it now."""
    if _of_thread.calls is None:
        call()
    else:
        # `MAX_WAITING` does not apply: this may be an action, such as replacing a stuck process.
        _of_thread.calls.put(call)


def wait_briefly_for(call: Callable[[], object]) -> None:
    """Run a call that writes to the log, but go on without it if it blocks."""
    thread = threading.Thread(target=call, name="timeball-log", daemon=True)
    try:
        thread.start()
    except RuntimeError:  # the interpreter is exiting, or the process has too many threads
        call()
    else:
        thread.join(_FLUSH_S)


class DeferringLogger(logging.LoggerAdapter[logging.Logger]):
    """The logger of a module whose code also runs in `logging_in_background`."""

    def __init__(self, name: str) -> None:
        super().__init__(logging.getLogger(name))

    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        """Log a record. Even the check of its level is deferred, since that may take a lock."""
        calls = _of_thread.calls
        if calls is None:
            self.logger.log(level, msg, *args, stacklevel=2, **kwargs)
        elif calls.qsize() < MAX_WAITING:
            calls.put(partial(self.logger.log, level, msg, *args, **kwargs))


def _run(calls: _Calls) -> None:
    while (call := calls.get()) is not None:
        try:
            call()
        except Exception as error:  # noqa: BLE001 (a log filter must not end this thread)
            sys.excepthook(type(error), error, error.__traceback__)
        # Its arguments, such as an error with its frames, must not live until the next call.
        del call
