"""A result that comes later, for one who waits: a future without the loop (decision 0011).

Whoever watches is told in the very call that settles it, and whoever is to settle it in the very
call in which it is abandoned.
"""

# Compiled with mypyc.

from __future__ import annotations

import asyncio
from collections.abc import Generator
from typing import Any, Generic, TypeVar, cast

from mypy_extensions import trait

T = TypeVar("T")


@trait
class Watcher:
    """Who waits for a promise."""

    __slots__ = ()

    def settled(self) -> None:
        """It has its result. Called in the midst of another's work, so it must not raise."""
        raise NotImplementedError


class Promise(Generic[T]):
    """Settled once, with a result or an error; to be watched, or awaited, by one."""

    __slots__ = ("_done", "_error", "_result", "_watcher")

    def __init__(self) -> None:
        self._done = False
        self._result: T | None = None
        self._error: BaseException | None = None
        self._watcher: Watcher | None = None

    def done(self) -> bool:
        """Whether it is settled; that it was abandoned does not settle it."""
        return self._done

    def set_result(self, result: T) -> None:
        """Settle it."""
        self._result = result
        self._settle()

    def set_exception(self, error: BaseException) -> None:
        """Settle it with what `result` is to raise."""
        self._error = error
        self._settle()

    def result(self) -> T:
        """What it was settled with, returned or raised; to be taken once."""
        assert self._done, "it is not settled yet"
        if self._error is not None:
            raise self._take_error()
        return cast(T, self._result)

    def watch(self, watcher: Watcher) -> None:
        """Tell `watcher` when it is settled: at once, if it is."""
        assert self._watcher is None, "one waits for it"
        if self._done:
            watcher.settled()
        else:
            self._watcher = watcher

    def abandon(self) -> None:
        """Who waited will not take the result, be it there already or not. Said once."""
        self._watcher = None

    async def wait(self) -> T:
        """The result, for a coroutine; one that is cancelled abandons it."""
        if not self._done:
            sleeper = _Sleeper()
            self.watch(sleeper)
            try:
                await sleeper.woken
            except asyncio.CancelledError:
                self.abandon()
                raise
        return self.result()

    def __await__(self) -> Generator[Any, None, T]:
        return self.wait().__await__()

    def _take_error(self) -> BaseException:
        """Kept, it would be in a ring with its traceback; and that would grow with each of the
        promises that share it."""
        error, self._error = self._error, None
        assert error is not None
        return error.with_traceback(None)

    def _settle(self) -> None:
        assert not self._done, "it is settled once"
        self._done = True
        watcher, self._watcher = self._watcher, None
        if watcher is not None:
            watcher.settled()


class _Sleeper(Watcher):
    """A coroutine that waits."""

    __slots__ = ("woken",)

    def __init__(self) -> None:
        self.woken: asyncio.Future[None] = asyncio.Future()

    def settled(self) -> None:
        if not self.woken.cancelled():
            self.woken.set_result(None)
