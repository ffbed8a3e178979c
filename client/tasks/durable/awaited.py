"""The coroutine of an async durable call, which notices that it is never awaited."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from typing import Any


class Awaited(Coroutine[Any, Any, Any]):
    """Runs the coroutine that `start` returns. Calls `dropped` if it is deleted without a start."""

    def __init__(
        self, start: Callable[[], Coroutine[Any, Any, Any]], dropped: Callable[[], None]
    ) -> None:
        self._start = start
        self._dropped = dropped
        self._coroutine: Coroutine[Any, Any, Any] | None = None

    def _started(self) -> Coroutine[Any, Any, Any]:
        if self._coroutine is None:
            self._coroutine = self._start()
        return self._coroutine

    def __await__(self) -> Generator[Any, None, Any]:
        return self._started().__await__()

    def send(self, value: Any) -> Any:
        return self._started().send(value)

    def throw(self, *error: Any) -> Any:
        return self._started().throw(*error)

    def close(self) -> None:
        self._started().close()

    def __del__(self) -> None:
        if self._coroutine is None:
            self._dropped()
