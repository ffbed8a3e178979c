"""State that must not be shared across a fork or between event loops."""

import asyncio
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_MAY_WAIT: dict[asyncio.AbstractEventLoop, Callable[[], bool]] = {}


def running_loop() -> asyncio.AbstractEventLoop:
    """Return the running event loop; raises RuntimeError, with the remedy, if there is none."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        raise RuntimeError(
            "Client needs a running asyncio event loop: await its calls under asyncio.run(), "
            "or use SyncClient"
        ) from None


def current_loop() -> asyncio.AbstractEventLoop | None:
    """Return this thread's running event loop, if it has one."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


@contextmanager
def pausing(loop: asyncio.AbstractEventLoop, may_wait: Callable[[], bool]) -> Iterator[None]:
    """Declare that a loop only pauses during the block, and when a caller may wait for it."""
    _MAY_WAIT[loop] = may_wait
    try:
        yield
    finally:
        _MAY_WAIT.pop(loop, None)  # two workers may share a loop


def can_wait_for(loop: asyncio.AbstractEventLoop) -> bool:
    """Whether a loop is running, or has paused and will resume while this thread waits."""
    return loop.is_running() or _MAY_WAIT.get(loop, lambda: False)()


def loop_and_thread() -> object:
    """Identify the running event loop, or return None. Under gevent, other threads see it too."""
    loop = current_loop()
    return None if loop is None else (loop, threading.get_ident())


def clock_of(loop: asyncio.AbstractEventLoop) -> Callable[[], float]:
    """Choose the clock for a loop's timers, in monotonic seconds. Any thread may read it.

    uvloop's own does not advance while a callback runs.
    """
    return loop.time if isinstance(loop, asyncio.BaseEventLoop) else time.monotonic


class ContextValue[T]:
    """Gives a context variable a value for a `with` block, which may end in another context."""

    __slots__ = ("_outer", "_value", "_variable")

    def __init__(self, variable: ContextVar[T], value: T) -> None:
        self._variable = variable
        self._value = value

    def __enter__(self) -> None:
        self._outer = self._variable.set(self._value)

    def __exit__(self, *_: object) -> None:
        try:
            self._variable.reset(self._outer)
        except ValueError:  # an abandoned coroutine or generator is closed in another context
            return


class PerProcess[T]:
    """One value per process: a forked child makes its own on first use.

    This compares process ids, because servers that fork from C do not run `os.register_at_fork`
    hooks. It takes no lock, which another thread might hold at the moment of a fork. The
    parent's value stays referenced in the child, so no finalizer touches what the parent uses.
    """

    def __init__(self, make: Callable[[], T]) -> None:
        self._make = make
        self._values: dict[int, T] = {}

    def get(self) -> T:
        """Return this process's value."""
        try:
            return self._values[os.getpid()]
        except KeyError:
            # Two threads may both make a value. `setdefault` gives both the same one.
            return self._values.setdefault(os.getpid(), self._make())


class PerLoop[T]:
    """One value per event loop of each process; values of closed loops are dropped."""

    def __init__(self, make: Callable[[], T]) -> None:
        self._make = make
        self._values: PerProcess[dict[asyncio.AbstractEventLoop, T]] = PerProcess(dict)

    def get(self) -> T:
        """Return the running loop's value."""
        values = self._values.get()
        loop = running_loop()
        value = values.get(loop)
        if value is None:
            # A value may refer to its loop, as a pool does, so weak keys would never free it.
            for other in list(values):
                if other.is_closed():
                    values.pop(other, None)
            value = values[loop] = self._make()
        return value

    def all(self) -> list[T]:
        """Return the values of all loops of this process."""
        return list(self._values.get().copy().values())
