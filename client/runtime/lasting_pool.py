"""A thread pool for a worker, which may outlive its program's main thread."""

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from queue import SimpleQueue
from typing import Any

MAIN_THREAD_HAS_ENDED = threading.Event()
"""Set if a worker goes on after that. Python then closes every `ThreadPoolExecutor`."""
_REFUSALS = ("cannot schedule new futures after", "can't register atexit after shutdown")
"""Python has no class for these errors."""


def is_of_closed_pool(error: BaseException | None) -> bool:
    """Whether this is Python's refusal to use or import a pool after the main thread has ended."""
    if not (MAIN_THREAD_HAS_ENDED.is_set() and isinstance(error, RuntimeError)):
        return False
    return str(error).startswith(_REFUSALS)


class LastingPool(ThreadPoolExecutor):
    """Once Python has closed the pools, this one runs its work on daemon threads."""

    def __init__(self, size: int, name: str) -> None:
        super().__init__(size, name)
        self._late_name = name
        self._late_lock = threading.Lock()
        self._late_work: SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None] = SimpleQueue()
        self._idle_late_threads = threading.Semaphore(0)
        # This counts the threads that may still be started, and the semaphore those that wait.
        self._free_late_threads = size

    def submit[T](self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """See `Executor.submit`."""
        if not MAIN_THREAD_HAS_ENDED.is_set():
            return super().submit(function, *args, **kwargs)
        future: Future[T] = Future()
        with self._late_lock:
            self._late_work.put((future, partial(function, *args, **kwargs)))
            if self._free_late_threads and not self._idle_late_threads.acquire(blocking=False):
                threading.Thread(
                    target=self._run_late_work, name=self._late_name, daemon=True
                ).start()
                self._free_late_threads -= 1
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """See `Executor.shutdown`. The daemon threads end after their work, and are not awaited."""
        self._late_work.put(None)
        super().shutdown(wait, cancel_futures=cancel_futures)

    def _run_late_work(self) -> None:
        while (item := self._late_work.get()) is not None:
            future, work = item
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(work())
                except BaseException as error:  # noqa: BLE001 (the future raises it)
                    future.set_exception(error)
            # An idle thread must not keep the arguments and the result of its last call alive.
            del item, future, work
            self._idle_late_threads.release()
        self._late_work.put(None)  # for the next thread
