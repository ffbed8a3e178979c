"""The coroutine of an async durable call, which notices that it is never awaited."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from typing import Any, NoReturn

from timeball.client.durable.calls import DurableCall


class Awaited(Coroutine[Any, Any, Any]):
    """Runs the coroutine that `start` returns. Calls `dropped` if it is deleted without a start."""

    def __init__(
        self,
        start: Callable[[], Coroutine[Any, Any, Any]],
        dropped: Callable[[], None],
        call: DurableCall | None = None,
    ) -> None:
        self._call = call
        self._start = start
        self._dropped = dropped
        self._coroutine: Coroutine[Any, Any, Any] | None = None

    def take_wait(self) -> DurableCall | None:
        """Return the call for `first` to make; None unless it is a wait that has not started."""
        call, self._call = self._call, None
        if call is None or call.kind == "value" or self._coroutine is not None:
            return None
        self._start, self._dropped = _taken, lambda: None
        return call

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


def _taken() -> NoReturn:
    raise RuntimeError("this durable call was passed to `first`, so it cannot be awaited again")
