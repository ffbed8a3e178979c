"""Stops the workers inside a program when that program ends.

A program runs until its last thread that is no daemon has ended. But Python shuts all thread pools
down as soon as the main thread ends, and both workers and jobs need them. So if other threads go
on, that step is put off until they have ended and the workers have stopped.
"""

from __future__ import annotations

import atexit
import concurrent.futures.thread
import functools
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack

_stops: list[Callable[[], None]] = []


def stop_at_end(stop: Callable[[], None]) -> None:
    """Call `stop` at the end of the program, unless `forget` gets it first."""
    _register()
    _stops.append(stop)


def forget(stop: Callable[[], None]) -> None:
    """Undo `stop_at_end`, if that was called."""
    if stop in _stops:
        _stops.remove(stop)


@functools.cache
def _register() -> None:
    # Python makes these calls in reverse order, so the pools' own come after this one.
    calls: list[Callable[[], None]] = threading._threading_atexits  # type: ignore[attr-defined]
    threading._register_atexit(_on_main_thread_end, calls, calls.copy())  # type: ignore[attr-defined]


def _on_main_thread_end(
    calls: list[Callable[[], None]], remaining: Sequence[Callable[[], None]]
) -> None:
    if not (_stops and _threads_of_program()):
        _stop_all()
        return
    # This thread must not wait here: another one may be waiting for it to end.
    last = threading.Thread(target=_outlast_program, args=(remaining,), name="timeball-end")
    try:
        last.start()
    except RuntimeError:  # Python 3.12.0 to 3.12.2 start no thread now, so no job could run
        _stop_all()
        return
    calls.clear()
    atexit.register(_stop_all)  # after Ctrl-C, Python waits for no thread


def _outlast_program(remaining: Sequence[Callable[[], None]]) -> None:
    try:
        while threads := _threads_of_program():
            threads[0].join()
        _stop_all()
    finally:
        for call in reversed(remaining):
            call()


def _stop_all() -> None:
    with ExitStack() as stopping:  # calls each one, whichever raises
        for stop in _stops.copy():
            stopping.callback(stop)


def _threads_of_program() -> list[threading.Thread]:
    """List the other threads that keep the program running. Those of pools wait to be shut down."""
    ending = (threading.main_thread(), threading.current_thread())
    return [
        thread
        for thread in threading.enumerate()
        if thread.is_alive() and not (thread.daemon or thread in ending or _is_of_pool(thread))
    ]


def _is_of_pool(thread: threading.Thread) -> bool:
    is_of_process_pool = type(thread).__name__ == "_ExecutorManagerThread"  # also of joblib's
    return is_of_process_pool or thread in concurrent.futures.thread._threads_queues
