"""Routes SIGTERM and SIGINT to the running workers of the main thread, on any platform."""

from __future__ import annotations

import asyncio
import contextvars
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from timeball.client.handlers.context import NonRetryable, RetryLater, post
from timeball.client.handlers.error_groups import is_only, leaves
from timeball.client.handlers.stop_handlers import STOP_SIGNALS, install_stop_handler

_KILLED = frozenset(code for number in STOP_SIGNALS for code in (-number, 128 + number))
"""The return codes of a process that one of them has ended, directly or under a shell."""
_CTRL_C_S = 2.0
"""For this long after SIGINT, any error may come from a subprocess that has received it too."""

_callbacks: list[tuple[Callable[[], None], Callable[[], None] | None]] = []
_received_s: dict[int, float] = {}
_installed = ExitStack()


@contextmanager
def on_stop_signal(
    callback: Callable[[], None], at_once: Callable[[], None] | None = None, *, shares: bool = False
) -> Iterator[None]:
    """Call `callback` in the running loop on each signal. Only the main thread gets signals.

    `at_once` is called by the signal handler itself, even if the loop is blocked.

    With `shares`, the program's own handler gets the signal too: one of the event loop at once,
    and any other after the block, because it may end the process.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    if not _callbacks:
        for number in STOP_SIGNALS:
            _install(asyncio.get_running_loop(), number, shares)
    _callbacks.append((callback, at_once))
    try:
        yield
    finally:
        _callbacks.remove((callback, at_once))
        if not _callbacks:
            _installed.close()
            _received_s.clear()


def _is_of_program(handler: object) -> bool:
    """Whether a signal handler is neither Python's default nor that of `asyncio.run`."""
    owner = getattr(getattr(handler, "func", None), "__self__", None)
    is_default = handler is signal.default_int_handler or isinstance(owner, asyncio.Runner)
    return callable(handler) and not is_default


def _pass_on(number: int, handler: Any) -> None:
    if number in _received_s:
        with suppress(SystemExit, KeyboardInterrupt):  # the code after the worker still runs
            handler(number, None)


def hold_stop_signals() -> None:
    """Before `exec` in this thread: keep signals pending, and also those that have arrived."""
    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    for number in list(_received_s):
        signal.pthread_kill(threading.get_ident(), number)


def release_stop_signals() -> None:
    """Undo `hold_stop_signals`, once the new program handles them."""
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)


def is_caused_by_signal(error: BaseException) -> bool:
    """Whether a handler has probably failed because its subprocess got the worker's signal.

    A terminal signals the whole process group, and a service manager may do so too.
    """
    if not _received_s or is_only(error, NonRetryable, RetryLater):
        return False
    if time.monotonic() < _received_s.get(signal.SIGINT, -_CTRL_C_S) + _CTRL_C_S:
        return True
    causes = (x for leaf in leaves(error) for x in (leaf, leaf.__cause__, leaf.__context__))
    codes = (getattr(cause, "returncode", None) for cause in causes)
    return any(isinstance(code, int) and code in _KILLED for code in codes)


def _install(loop: asyncio.AbstractEventLoop, number: signal.Signals, shares: bool) -> None:
    previous = signal.getsignal(number)
    if is_shared := shares and _is_of_program(previous):
        _installed.callback(_pass_on, number, previous)
    if previous is not None:
        _installed.callback(signal.signal, number, previous)
    if not is_shared:  # this would replace the program's handler in the loop
        with suppress(NotImplementedError, AttributeError):  # Windows
            loop.add_signal_handler(number, lambda: None)  # wakes it, whichever thread is signalled
            _installed.callback(loop.remove_signal_handler, number)

    def handle(*_: object) -> None:
        _received_s[number] = time.monotonic()
        for callback, at_once in _callbacks:
            if at_once is not None:
                at_once()
            variables.copy().run(post, loop, callback)

    variables = contextvars.copy_context()
    install_stop_handler(number, handle)
