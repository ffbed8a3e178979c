"""A single-waiter future that bypasses the event loop (decision 0011).

The watcher is notified within the call that settles the future. Likewise, the producer is notified
within the call that abandons it.
"""

# Compiled with mypyc.

import asyncio
from collections.abc import Generator
from typing import Any, cast

from mypy_extensions import trait


# A compiled class can have only one ordinary base, so mypyc needs this to be a trait.
@trait
class Watcher:
    """Waits for a future."""

    __slots__ = ()

    def settled(self) -> None:
        """Called when the future settles, from within the producer's work. Must not raise."""
        raise NotImplementedError


class InlineFuture[T]:
    """Settled once, with a result or an error. Watched or awaited by one waiter."""

    __slots__ = ("_done", "_error", "_result", "_watcher")

    def __init__(self) -> None:
        self._done = False
        self._result: T | None = None
        self._error: BaseException | None = None
        self._watcher: Watcher | None = None

    def done(self) -> bool:
        """Return whether the future is settled. Abandoning it does not settle it."""
        return self._done

    def set_result(self, result: T) -> None:
        self._result = result
        self._settle()

    def set_exception(self, error: BaseException) -> None:
        """Settle the future with an error, which `result` raises."""
        self._error = error
        self._settle()

    def result(self) -> T:
        """Return the result or raise the error. Call at most once."""
        assert self._done, "the future is not settled yet"
        if self._error is not None:
            raise self._take_error()
        return cast(T, self._result)

    def watch(self, watcher: Watcher) -> None:
        """Notify `watcher` when the future settles, or at once if it has."""
        assert self._watcher is None, "a future has one waiter"
        if self._done:
            watcher.settled()
        else:
            self._watcher = watcher

    def abandon(self) -> None:
        """Signal that the waiter no longer wants the result, even if it is already set.

        Call at most once.
        """
        # A subclass may extend this to undo its work, such as leases that nobody will receive.
        self._watcher = None

    async def wait(self) -> T:
        """Await the result. Cancelling the caller abandons the future."""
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
        """Remove and return the error.

        If kept, it would form a reference cycle with its traceback, which would also grow with each
        future that shares the error.
        """
        error = self._error
        self._error = None
        assert error is not None
        return error.with_traceback(None)

    def _settle(self) -> None:
        assert not self._done, "a future is settled only once"
        self._done = True
        watcher = self._watcher
        self._watcher = None
        if watcher is not None:
            watcher.settled()


class _Sleeper(Watcher):
    """Wakes a waiting coroutine."""

    __slots__ = ("woken",)

    def __init__(self) -> None:
        self.woken: asyncio.Future[None] = asyncio.Future()

    def settled(self) -> None:
        # A cancelled waiter abandons the future only when it next runs, and it may settle before.
        if not self.woken.cancelled():
            self.woken.set_result(None)


def reraise(error: Exception) -> None:
    """Leave an error to whatever runs the callback."""
    raise error
