"""A thread pool for a worker, which may outlive its program's main thread."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, TypeVar

T = TypeVar("T")

MAIN_THREAD_HAS_ENDED = threading.Event()
"""Set if a worker goes on after that. Python then closes every `ThreadPoolExecutor`."""


class LastingPool(ThreadPoolExecutor):
    """Once Python has closed the pools, this one runs its work on threads that end when idle."""

    def __init__(self, size: int, name: str) -> None:
        super().__init__(size, name)
        self._late_name = f"{name}_0"
        self._late_lock = threading.Lock()
        self._late_work: deque[tuple[Future[Any], Callable[[], Any]]] = deque()
        self._free_late_threads = size

    def submit(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """See `Executor.submit`."""
        if not MAIN_THREAD_HAS_ENDED.is_set():
            return super().submit(function, *args, **kwargs)
        future: Future[T] = Future()
        with self._late_lock:
            self._late_work.append((future, partial(function, *args, **kwargs)))
            if self._free_late_threads:
                threading.Thread(target=self._run_late_work, name=self._late_name).start()
                self._free_late_threads -= 1
        return future

    def _run_late_work(self) -> None:
        while True:
            with self._late_lock:
                if not self._late_work:
                    self._free_late_threads += 1
                    return
                future, work = self._late_work.popleft()
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(work())
                except BaseException as error:  # noqa: BLE001 (the future raises it)
                    future.set_exception(error)
