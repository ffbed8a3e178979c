"""Stops the workers inside a program when that program ends.

A program runs until its last thread that is no daemon has ended. Python closes all thread pools as
soon as the main thread ends. So the workers drain before that, unless other threads go on.
"""

from __future__ import annotations

import atexit
import functools
import re
import threading
from collections.abc import Callable
from contextlib import ExitStack

from timeball.client.runtime.lasting_pool import MAIN_THREAD_HAS_ENDED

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
    # Unlike `atexit`, this runs while jobs can still use thread pools.
    threading._register_atexit(_on_main_thread_end)  # type: ignore[attr-defined]


def _on_main_thread_end() -> None:
    if not (_stops and _threads_of_program()):
        _stop_all()
        return
    # This thread must not wait here: another one may be waiting for it to end.
    try:
        threading.Thread(target=_outlast_program, name="timeball-end").start()
    except RuntimeError:  # Python 3.12.0 to 3.12.2 start no thread now, so no job could run
        _stop_all()
        return
    MAIN_THREAD_HAS_ENDED.set()
    atexit.register(_stop_all)  # after Ctrl-C, Python waits for no thread


def _outlast_program() -> None:
    while threads := _threads_of_program():
        threads[0].join()
    _stop_all()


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
    """A thread pool names its threads after itself, as in "ThreadPoolExecutor-0_1"."""
    is_of_process_pool = type(thread).__module__ == "concurrent.futures.process"
    return is_of_process_pool or re.search(r"_\d+$", thread.name) is not None
