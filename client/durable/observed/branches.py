"""Relates the asyncio tasks of a handler: their order, their timers, and what they wait for.

The worker records which task has started which (`base.task_tree`), and here their timers. A plain
handler may run a loop of its own, which the worker does not observe. All tasks of such a loop count
as the handler's.

Timers are recorded so that a task's deadlines survive a suspension (`replay.interruptions`). Every
library ends a time limit from `loop.call_at` or `loop.call_later`, so those two are wrapped. A
timer is recorded before its task makes a durable call, because the limit begins before that.
"""

import asyncio
import math
import sys
import threading
from collections.abc import Callable, Collection, Iterator
from contextvars import Context, ContextVar
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from timeball.client.durable.base.task_tree import FAMILIES, ORIGINS, TICKS
from timeball.client.durable.base.variables import INSIDE
from timeball.client.durable.observed import introspection
from timeball.client.handlers.context import CURRENT
from timeball.client.handlers.exits import contain_exits, is_observed

_NOT_DEADLINES = ("asyncio.futures", "timeball.")
"""The modules of the callbacks of `asyncio.sleep`, and of the worker's own timers."""
SPREAD_STEPS = 16
"""Loop iterations in which a cancellation gets through nested task groups."""
WRITING = ContextVar("timeball_writing", default=False)
"""Whether the worker is writing a checkpoint in a handler's task. Its timers are its own."""
Task = asyncio.Task[Any]
Future = asyncio.Future[Any]


class HandlerTimer:
    """A timer that a handler's task has set outside a checkpoint. It is the loop's callback.

    Attributes:
        when: Its time on the loop's clock.
        name: Its name in every replay, once it has enclosed a durable call.
    """

    # `TIMERS` holds timers weakly, so that one is freed with the loop's handle.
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


TIMERS: WeakKeyDictionary[asyncio.Task[Any], WeakKeyDictionary[HandlerTimer, int]] = (
    WeakKeyDictionary()
)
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


def _task_to_record(loop: asyncio.AbstractEventLoop, callback: object) -> asyncio.Task[Any] | None:
    if CURRENT.get(None) is None or type(callback) is HandlerTimer:  # one method may call the other
        return None
    # A replay skips a checkpoint's function, so it never sets that function's timers again.
    if INSIDE.get() or introspection.module_of(callback).startswith(_NOT_DEADLINES):
        return None
    return None if WRITING.get() else asyncio.current_task(loop)


def current_branch(blocking: bool = False) -> object:
    """Return the caller's asyncio task; its thread if it has none, or makes a blocking call."""
    try:
        task = None if blocking else asyncio.current_task()
    except RuntimeError:  # no event loop is running
        task = None
    return task or threading.current_thread()


def root_of(task: Task) -> Task:
    """Return the task in which the handler itself runs."""
    origin = ORIGINS.get(task)
    return (origin and origin.root()) or task


def path_of(task: Task | None) -> str:
    """Return what names a task that a handler has started, in every replay; else ""."""
    origin = None if task is None else ORIGINS.get(task)
    return "" if origin is None else origin.path


def is_alone(branch: object) -> bool:
    """Whether this is a handler's own task, and all tasks that it has started have ended."""
    if not isinstance(branch, asyncio.Task) or root_of(branch) is not branch:
        return False
    if not is_observed(loop := branch.get_loop()):
        return len(asyncio.all_tasks(loop)) <= 1
    return all(each.done() for each in FAMILIES.get(branch, ()))


def roots_of(tasks: Collection[Task]) -> set[Task]:
    """Return the tasks that must rest before these can suspend, and that are then cancelled."""
    loops = {loop for task in tasks if not is_observed(loop := task.get_loop())}
    return set(map(root_of, tasks)).union(*map(asyncio.all_tasks, loops))


def family_of(tasks: Collection[Task]) -> Iterator[Task]:
    """Yield all tasks of the handlers of these tasks."""
    for root in roots_of(tasks):
        yield root
        yield from list(FAMILIES.get(root, ()))


def lineage(task: Task | None) -> Iterator[Task]:
    """Yield a task, the task that started it, and so on."""
    while task is not None:
        yield task
        origin = ORIGINS.get(task)
        task = None if origin is None else origin.parent()


def is_ordered(earlier: object, at: int, later: object) -> bool:
    """Whether what the branch `earlier` did at the tick `at` precedes `later` in every replay."""
    if not (isinstance(earlier, asyncio.Task) and isinstance(later, asyncio.Task)):
        return earlier is later
    if earlier is later or (earlier.done() and later in lineage(earlier)):
        return True
    if (origin := ORIGINS.get(later)) is None:
        return False
    ancestors = list(lineage(later))
    if earlier in ancestors:  # its child on the way to `later` must be newer
        return ORIGINS[ancestors[ancestors.index(earlier) - 1]].tick > at
    shared = set(lineage(earlier))
    own = [task for task in ancestors if task not in shared and task in ORIGINS]
    return earlier.done() and (ORIGINS[own[-1]] if own else origin).tick > at


# --- timers ----------------------------------------------------------------------------------


def timers_around(task: Task) -> list[HandlerTimer]:
    """Return the live timers of a task, and those of its ancestors that enclose it."""
    if not TIMERS:
        return []
    owners = [each for each in lineage(task) if each in TIMERS and root_of(each) is root_of(task)]
    timers = [timer for owner in owners for timer in list(TIMERS.get(owner, ()))]
    return [timer for timer in timers if timer.is_live and encloses(timer, task)]


def encloses(timer: HandlerTimer, task: Task) -> bool:
    """Whether a timer is a task's own, or an ancestor's that is older or is waiting for it."""
    if timer.task is task or timer.task not in (line := list(lineage(task))):
        return timer.task is task
    child = line[line.index(timer.task) - 1]
    ticks = TIMERS.get(timer.task)
    if ticks is not None and ticks.get(timer, math.inf) < ORIGINS[child].tick:
        return True
    # A timer that is newer than the child limits it only if its own task waits for that child.
    return introspection.is_waiting_for(timer.task, child)


# --- progress --------------------------------------------------------------------------------


def is_working(
    tasks: Collection[Task],
    parked: Collection[Future],
    passive: Collection[Task] = (),
    waiting_threads: int = 0,
) -> bool:
    """Whether any of these tasks, or a task that they wait for, needs more than `parked`."""

    def has_timer(task: Task) -> bool:
        return any(timer.is_live for timer in TIMERS.get(task, ()))

    return introspection.is_working(
        tasks=tasks,
        parked=parked,
        passive=passive,
        family=family_of(tasks),
        has_timer=has_timer,
        waiting_threads=waiting_threads,
    )


def activity(task: Task) -> object:
    """Return a value that stays equal while no task of this task's handler runs or can run."""
    # An unobserved loop counts no steps, so any ready callback may be the handler's.
    if not is_observed(loop := task.get_loop()):
        return object() if introspection.has_ready_callbacks(loop) else None
    root = root_of(task)
    family = FAMILIES.get(root)
    # A new `object()` equals nothing, so a root that can run always counts as active.
    return family and family.steps, root.done() or introspection.awaited_by(root) or object()
