"""Records the timers that handlers set, so that a task's time limits survive a suspension.

Every library ends a time limit from `loop.call_at` or `loop.call_later`, so those two are wrapped.
A timer is recorded even before its task makes a durable call, because the limit begins before that.

Example: `async with asyncio.timeout(3600)` calls `loop.call_at`. The loop gets a `HandlerTimer` in
place of asyncio's callback. If the run suspends inside the block, `replay.interruptions` stores the
timer's end. The replay sets a new timer for another hour, which `expire` fires at the stored time.
"""

import asyncio
import sys
from collections.abc import Callable
from contextvars import Context, ContextVar
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from timeball.client.durable.base.task_tree import TICKS
from timeball.client.durable.base.variables import INSIDE
from timeball.client.durable.observed import introspection
from timeball.client.durable.observed.introspection import Task
from timeball.client.handlers.context import CURRENT
from timeball.client.handlers.exits import contain_exits, is_observed

_NOT_DEADLINES = ("asyncio.futures", "timeball.")
"""The modules of the callbacks of `asyncio.sleep`, and of the worker's own timers."""
WRITING = ContextVar("timeball_writing", default=False)
"""Whether the worker is writing a checkpoint in a handler's task. Its timers are its own."""


class HandlerTimer:
    """A timer that a handler's task has set outside a checkpoint. It is the loop's callback.

    Attributes:
        when: Its time on the loop's clock.
        name: Its name in every replay, once it has enclosed a durable call.
    """

    # `TIMERS` holds timers weakly, so that one is freed with the loop's handle.
    __slots__ = ("__weakref__", "_args", "_context", "callback", "handle", "name", "task", "when")

    def __init__(self, task: Task, when: float, callback: Callable[..., object], args: Any) -> None:
        self._context = CURRENT.get()
        self.task = task
        self.when = when
        self.callback = callback
        self._args = args
        self.handle: asyncio.Handle | None = None
        self.name = ""
        if self._context.durable is not None:
            self._context.durable.note_timer(self)
        TIMERS.setdefault(task, WeakKeyDictionary())[self] = next(TICKS)

    @property
    def is_live(self) -> bool:
        """Whether it has neither fired nor been cancelled."""
        return self.handle is not None and not self.handle.cancelled()

    @property
    def callback_name(self) -> str:
        """The library's private name for the callback, such as asyncio's `_on_timeout`."""
        return getattr(self.callback, "__name__", "")

    def __call__(self) -> None:
        self._fire(partial(self.callback, *self._args))

    def expire(self) -> None:
        """Fire now, because its time has passed in an earlier run."""
        if self.handle is None or self.handle.cancelled():
            return
        self.handle.cancel()
        # anyio is optional, and a timer can be its own only if the program has imported it.
        anyio = sys.modules.get("anyio")
        scope = getattr(self.callback, "__self__", None)
        if anyio is not None and isinstance(scope, anyio.CancelScope):  # it checks the clock
            self._fire(partial(setattr, scope, "deadline", self.task.get_loop().time()))
        else:
            self()

    def _fire(self, action: Callable[[], object]) -> None:
        self.handle = None
        # The run may have begun since the timer was set. It must record what the timer interrupts.
        if self._context.durable is None:
            action()
        else:
            self._context.durable.fire(self, action)


TIMERS: WeakKeyDictionary[Task, WeakKeyDictionary[HandlerTimer, int]] = WeakKeyDictionary()
"""The timers of each task, oldest first, with the value of `TICKS` when they were set."""


def observe_handlers(loop: asyncio.AbstractEventLoop) -> None:
    """Record the timers of a loop's handlers from now on. `contain_exits` records their tasks."""
    if is_observed(loop):
        return
    contain_exits(loop)
    at = loop.call_at
    later = loop.call_later

    def call_at(when: float, callback: Any, *args: Any, context: Context | None = None) -> Any:
        if (task := _task_to_record(loop, callback)) is None:
            return at(when, callback, *args, context=context)
        timer = HandlerTimer(task, when, callback, args)
        timer.handle = at(when, timer, context=context)
        return timer.handle

    def call_later(delay: float, callback: Any, *args: Any, context: Context | None = None) -> Any:
        if (task := _task_to_record(loop, callback)) is None:
            return later(delay, callback, *args, context=context)
        timer = HandlerTimer(task, loop.time() + delay, callback, args)
        timer.handle = later(delay, timer, context=context)
        return timer.handle

    # The methods are replaced on the instance, because the application may have created the loop.
    vars(loop).update(call_at=call_at, call_later=call_later)


def _task_to_record(loop: asyncio.AbstractEventLoop, callback: object) -> Task | None:
    if CURRENT.get(None) is None or type(callback) is HandlerTimer:  # one method may call the other
        return None
    # A replay skips a checkpoint's function, so it never sets that function's timers again.
    if INSIDE.get() or introspection.module_of(callback).startswith(_NOT_DEADLINES):
        return None
    return None if WRITING.get() else asyncio.current_task(loop)
