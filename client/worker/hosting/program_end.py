"""Stops the workers inside a program when that program ends.

A program runs until its last thread that is no daemon has ended. Python closes all thread pools as
soon as the main thread ends. So the workers drain before that. If other threads go on, the main
thread waits only for the running jobs, and the workers go on too.

A thread that waits for a shutdown hook would keep its worker, and so itself, running for ever. So
the threads that exist when a worker with such a hook has started do not count.
"""

import atexit
import functools
import logging
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import NamedTuple

from timeball.client.runtime.lasting_pool import MAIN_THREAD_HAS_ENDED

log = logging.getLogger("timeball.worker")

_POLL_S = 0.05
_THREAD_END_S = 2.0
"""A thread that is about to end does so within this time."""


class _Worker(NamedTuple):
    is_busy: Callable[[], bool]
    drain_s: float
    has_shutdown: bool
    hook_threads: list[threading.Thread]
    """The threads that its shutdown hooks may have to end."""


_workers: dict[Callable[[], None], _Worker] = {}
"""By the function that stops each."""


def stop_at_end(
    stop: Callable[[], None], *, is_busy: Callable[[], bool], drain_s: float, has_shutdown: bool
) -> None:
    """Call `stop` at the end of the program, unless `forget` gets it first."""
    _register()
    hook_threads = _threads_of_program() if has_shutdown else []
    _workers[stop] = _Worker(is_busy, drain_s, has_shutdown, hook_threads)


def forget(stop: Callable[[], None]) -> None:
    """Undo `stop_at_end`, if that was called."""
    _workers.pop(stop, None)


@functools.cache
def _register() -> None:
    # Unlike `atexit`, this runs while jobs can still use thread pools.
    threading._register_atexit(_on_main_thread_end)  # type: ignore[attr-defined]


def _on_main_thread_end() -> None:
    atexit.register(_stop_all)  # after Ctrl-C, Python waits for no thread
    began_s = time.monotonic()
    while _threads_of_program() and _has_job_to_finish(time.monotonic() - began_s):
        time.sleep(_POLL_S)
    if not (_workers and _threads_of_program()):
        _stop_and_warn()
        return
    # This thread must wait no longer: another one may be waiting for it to end.
    # It is no daemon, so Python waits for it while it drains the workers.
    threading.Thread(target=_outlast_program, name="timeball-end").start()
    MAIN_THREAD_HAS_ENDED.set()


def _has_job_to_finish(waited_s: float) -> bool:
    return any(waited_s < each.drain_s and each.is_busy() for each in _workers.copy().values())


def _outlast_program() -> None:
    thread = _first_to_go_on(_threads_of_program())
    if thread is not None and any(each.has_shutdown for each in _workers.copy().values()):
        log.warning(
            "the main thread has ended, and the worker's shutdown hooks wait for thread %r. If "
            "such a hook ends that thread, call the worker's stop() at the end of the program; "
            "otherwise join the thread there",
            thread.name,
        )
    while threads := _threads_of_program():
        threads[0].join()
    _stop_and_warn()


def _stop_and_warn() -> None:
    # They are listed first, because a worker that stops is removed from `_workers`.
    threads = _hook_threads()
    _stop_all()
    if (thread := _first_to_go_on(threads)) is not None:
        log.warning(
            "the worker has stopped with the main thread, in case thread %r waits for a "
            "shutdown hook; to keep the worker running, call start() before that thread starts",
            thread.name,
        )


def _first_to_go_on(threads: list[threading.Thread]) -> threading.Thread | None:
    deadline_s = time.monotonic() + _THREAD_END_S
    for thread in threads:
        thread.join(max(0, deadline_s - time.monotonic()))
        if thread.is_alive():
            return thread
    return None


def _stop_all() -> None:
    with ExitStack() as stopping:  # calls each one, whichever raises
        for stop in _workers.copy():
            stopping.callback(stop)


def _hook_threads() -> list[threading.Thread]:
    return [thread for each in _workers.copy().values() for thread in each.hook_threads]


def _threads_of_program() -> list[threading.Thread]:
    """List the other threads that keep the program running. Those of pools wait to be shut down."""
    ending = (threading.main_thread(), threading.current_thread(), *_hook_threads())
    return [
        thread
        for thread in threading.enumerate()
        if thread.is_alive() and not (thread.daemon or thread in ending or _is_of_pool(thread))
    ]


def _is_of_pool(thread: threading.Thread) -> bool:
    target = getattr(thread, "_target", None)
    is_of_process_pool = type(thread).__module__ == "concurrent.futures.process"
    return is_of_process_pool or getattr(target, "__module__", "") == "concurrent.futures.thread"
