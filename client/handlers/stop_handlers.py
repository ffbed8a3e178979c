"""Installs handlers of SIGTERM and SIGINT that a forked child does not inherit.

A worker outlives these signals in order to drain. A child that a task forks must not: `terminate`
would not end it, and the end of `with multiprocessing.Pool()` would wait for it for ever.

The signals are blocked during the fork, because Python discards one that reaches the child before
its handlers are reset.
"""

import functools
import os
import signal
import threading
from collections.abc import Callable

from timeball._system import signals

STOP_SIGNALS = tuple(signals.stop_signals())

_handlers: dict[int, Callable[..., None]] = {}
# A signal mask belongs to one thread, and several threads may fork at once.
_forking = threading.local()


def install_stop_handler(number: int, handler: Callable[..., None]) -> None:
    """Like `signal.signal` for one of `STOP_SIGNALS`, but a forked child gets Python's default."""
    _watch_forks()
    _handlers[number] = handler
    signal.signal(number, handler)


@functools.cache
def _watch_forks() -> None:
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_reset)


def _block() -> None:
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)


def _unblock() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _reset() -> None:
    for number, handler in _handlers.items():
        if signal.getsignal(number) is handler:
            is_ctrl_c = number == signal.SIGINT
            signal.signal(number, signal.default_int_handler if is_ctrl_c else signal.SIG_DFL)
    _unblock()
