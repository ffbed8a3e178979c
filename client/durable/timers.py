"""Records the timers that handlers set, so that a durable task's deadlines survive a suspension.

Every library ends a time limit from `loop.call_at` or `loop.call_later`, so those two are wrapped.
A timer is recorded before its task makes a durable call, because the limit begins before that.
`durable.interruptions` uses the records.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from contextvars import Context
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from timeball.client.handlers.context import CURRENT
from timeball.client.handlers.durable_methods import INSIDE
from timeball.client.handlers.exits import ORIGINS, TICKS, contain_exits, is_observed

_NOT_DEADLINES = ("asyncio.futures", "timeball.")
"""The modules of the callbacks of `asyncio.sleep`, and of the worker's own timers."""


class Timer:
    """A timer that a handler's task has set outside a checkpoint. It is the loop's callback.

    Attributes:
        when: Its time on the loop's clock.
        name: Its name in every replay, once it has enclosed a durable call.
    """

    __slots__ = ("__weakref__", "_args", "_context", "callback", "handle", "name", "task", "when")

    def __init__(
        self, task: asyncio.Task[Any], when: float, callback: Callable[..., object], args: Any
    ) -> None:
        self._context = CURRENT.get()
        self.task = task
        self.when = when
        self.callback = callback
        self._args = args
        self.handle: asyncio.Handle | None = None
        self.name = ""
        if (timers := TIMERS.get(task)) is None:
            timers = TIMERS[task] = WeakKeyDictionary()
        timers[self] = next(TICKS)

    @property
    def is_live(self) -> bool:
        """Whether it has neither fired nor been cancelled."""
        return self.handle is not None and not self.handle.cancelled()

    def __call__(self) -> None:
        self._fire(partial(self.callback, *self._args))

    def expire(self) -> None:
        """Fire now, because its time has passed in an earlier run."""
        if self.handle is None or self.handle.cancelled():
            return
        self.handle.cancel()
        anyio, scope = sys.modules.get("anyio"), getattr(self.callback, "__self__", None)
        if anyio is not None and isinstance(scope, anyio.CancelScope):  # it checks the clock
            self._fire(partial(setattr, scope, "deadline", self.task.get_loop().time()))
        else:
            self()

    def _fire(self, action: Callable[[], object]) -> None:
        self.handle = None
        if self._context.durable is None:
            action()
        else:
            self._context.durable.fire(self, action)


TIMERS: WeakKeyDictionary[asyncio.Task[Any], WeakKeyDictionary[Timer, int]] = WeakKeyDictionary()
"""The timers of each task, oldest first, with the value of `TICKS` when they were set."""


def mark_as_root() -> None:
    """Record that the handler runs in the current task, which middleware may have started."""
    if (task := asyncio.current_task()) is not None:
        ORIGINS.pop(task, None)
        TIMERS.pop(task, None)  # the limits of middleware are those of one run


def observe_handlers(loop: asyncio.AbstractEventLoop) -> None:
    """Record the tasks and timers of a loop's handlers from now on, and contain their exits."""
    if is_observed(loop):
        return
    contain_exits(loop)
    at, later = loop.call_at, loop.call_later

    def call_at(when: float, callback: Any, *args: Any, context: Context | None = None) -> Any:
        if (task := _task_to_record(loop, callback)) is None:
            return at(when, callback, *args, context=context)
        timer = Timer(task, when, callback, args)
        timer.handle = at(when, timer, context=context)
        return timer.handle

    def call_later(delay: float, callback: Any, *args: Any, context: Context | None = None) -> Any:
        if (task := _task_to_record(loop, callback)) is None:
            return later(delay, callback, *args, context=context)
        timer = Timer(task, loop.time() + delay, callback, args)
        timer.handle = later(delay, timer, context=context)
        return timer.handle

    vars(loop).update(call_at=call_at, call_later=call_later)


def _task_to_record(loop: asyncio.AbstractEventLoop, callback: object) -> asyncio.Task[Any] | None:
    if CURRENT.get(None) is None or type(callback) is Timer:  # one method may call the other
        return None
    if INSIDE.get() or (getattr(callback, "__module__", "") or "").startswith(_NOT_DEADLINES):
        return None
    return asyncio.current_task(loop)
