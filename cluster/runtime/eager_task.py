"""Runs a coroutine immediately, in the caller's loop iteration.

An asyncio Task costs more, even an eager one (decision 0011).
"""

# Compiled with mypyc.

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

_ENDED: Final[Any] = object()


class EagerTask:
    """Runs a coroutine up to its first wait at once, and resumes it when that wait ends.

    Unlike a Task it has no result, cannot be awaited and is never the current task. So
    `asyncio.timeout`, and code that uses it, must run in a Task of its own.
    """

    __slots__ = ("_awaited", "_cancelling", "_coroutine", "_ended", "_steps")

    def __init__(
        self,
        coroutine: Coroutine[asyncio.Future[Any] | None, None, None],
        ended: Callable[[], None],
    ) -> None:
        """`ended` is called once when the coroutine ends, for whatever reason."""
        self._coroutine = coroutine
        self._steps = coroutine.__await__()
        self._ended = ended
        self._awaited: asyncio.Future[Any] | None = None
        self._cancelling = False

    # This is separate from the constructor, so that the caller can store the task before `ended`
    # may be called.
    def start(self) -> None:
        """Run the first step now. It may be the last."""
        self._step()

    def cancel(self) -> None:
        """Raise CancelledError at the coroutine's current or next wait, in a later iteration."""
        # A cancelled future raises in the coroutine by itself. If there is none, or it is done
        # already, the next step must raise instead.
        if self._awaited is None or not self._awaited.cancel():
            self._cancelling = True

    def _step(self, _done: object = None) -> None:
        self._awaited = None
        try:
            if self._cancelling:
                self._cancelling = False
                awaited = self._coroutine.throw(asyncio.CancelledError())
            else:
                awaited = next(self._steps, _ENDED)  # a StopIteration takes much longer
        except StopIteration, asyncio.CancelledError:
            awaited = _ENDED
        except BaseException:
            self._ended()
            raise
        if awaited is _ENDED:
            self._ended()
        else:
            self._wait(awaited)

    def _wait(self, awaited: asyncio.Future[Any] | None) -> None:
        if awaited is None:  # asyncio.sleep(0): resume in the next iteration
            asyncio.get_running_loop().call_soon(self._step)
            return
        # `await` sets this flag and the waiter clears it: the protocol between futures and Tasks.
        awaited._asyncio_future_blocking = False
        self._awaited = awaited
        awaited.add_done_callback(self._step)
        # The coroutine was cancelled during its own step, when there was no future to cancel.
        if self._cancelling and awaited.cancel():
            self._cancelling = False


def shielded[T](future: asyncio.Future[T]) -> asyncio.Future[T]:
    """Like `asyncio.shield`, but an exception is not logged if the caller was cancelled."""
    if future.done():
        return future
    outer: asyncio.Future[T] = future.get_loop().create_future()
    future.add_done_callback(partial(_pass_on, outer))
    return outer


def _pass_on(outer: asyncio.Future[Any], future: asyncio.Future[Any]) -> None:
    if future.cancelled():
        outer.cancel()
        return
    error = future.exception()  # so that the loop does not log it
    if outer.done():
        return
    if error is None:
        outer.set_result(future.result())
    else:
        outer.set_exception(error)
