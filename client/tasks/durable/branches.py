"""Reads what the asyncio tasks of a handler wait for.

A run may suspend only when none of its branches can make progress, and a durable call must not be
part of a race, whose winner a replay could not reproduce. asyncio has no interface for either
question before Python 3.14, so this module reads the stacks of suspended tasks, and three private
attributes: a task's `_fut_waiter`, the `_children` of a `gather`, and a `TaskGroup`'s `_tasks`.
A wait that it does not recognise counts as work, which keeps the run in its worker.
"""

from __future__ import annotations

import asyncio
import gc
import threading
from collections.abc import Collection, Iterable, Iterator
from types import CoroutineType, FrameType, MethodType
from typing import Any

from timeball.client.handlers.exits import ORIGINS

Task = asyncio.Task[Any]
Future = asyncio.Future[Any]

_HANDLER_CALLERS = ("timeball.client.worker.runner", "timeball.client.testing.inline_calls")
_SOFT_TIMEOUTS = "timeball.client.handlers.limits.soft_timeouts"


def current_branch(blocking: bool) -> object:
    """Return the asyncio task of an async call, or the thread of a blocking one."""
    return (None if blocking else asyncio.current_task()) or threading.current_thread()


def root_of(task: Task) -> Task:
    """Return the task in which the handler itself runs."""
    origin = ORIGINS.get(task)
    return (origin and origin.root()) or task


def is_alone(branch: object) -> bool:
    """Whether this is a handler's own task, and all tasks that it has started have ended."""
    if not isinstance(branch, asyncio.Task) or root_of(branch) is not branch:
        return False
    return not any(each is not branch and root_of(each) is branch for each in asyncio.all_tasks())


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


def race_around(task: Task) -> str:
    """Name the construct that races this suspended task against something else; "" if none."""
    for each in lineage(task):
        stack = _stack(each)
        race = _race_in(stack)
        if race and (each is task or race == "as_completed" or _waits_for(each, task)):
            return f"asyncio.{race}"
    return ""


def is_working(tasks: Iterable[Task], parked: Collection[Future]) -> bool:
    """Whether any of these tasks, or a task that they wait for, needs more than `parked`."""
    pending: list[Future] = list(tasks)
    seen: set[Future] = set()
    wanted: set[int] = set()
    holders: list[Task] = []
    while pending:
        future = pending.pop()
        if future in seen or future.done():
            continue
        seen.add(future)
        if not isinstance(future, asyncio.Task):
            if not (children := getattr(future, "_children", None)):
                return True
            if all(child.done() for child in children):
                return True  # it is about to end
            pending += children
        elif (waiter := waiter_of(future)) is None or waiter.done():
            return True
        elif waiter in parked:
            holders.append(future)
        elif joined := [each for each in _joined(future) if not each.done()]:
            holders.append(future)
            pending += joined
        elif (lock := _awaited_lock(future)) is not None:
            wanted.add(id(lock))
        else:
            return True
    # A lock that no waiting branch holds belongs to another execution, which will release it.
    return bool(wanted) and not wanted <= {id(x) for t in holders for x in _held(_stack(t))}


def waiter_of(task: Task) -> Future | None:
    """Return the future that a task is suspended on."""
    waiter: Future | None = getattr(task, "_fut_waiter", None)
    return waiter


def _stack(task: Task) -> list[CoroutineType[Any, Any, Any]]:
    """List the handler's own coroutines in a task, outermost first: not those of middleware."""
    stack: list[CoroutineType[Any, Any, Any]] = []
    awaited: Any = task.get_coro()
    while awaited is not None:
        if type(awaited) is CoroutineType:
            stack.append(awaited)
            if _place(awaited.cr_frame)[0] in _HANDLER_CALLERS:
                stack.clear()
            awaited = awaited.cr_await
        elif type(awaited).__name__ == "coroutine_wrapper":
            awaited = gc.get_referents(awaited)[0]
        elif (frame := getattr(awaited, "gi_frame", None)) is not None:
            is_limit = _place(frame)[0] == _SOFT_TIMEOUTS
            awaited = frame.f_locals["self"] if is_limit else awaited.gi_yieldfrom
        else:
            awaited = getattr(awaited, "_coroutine", None)  # Timeball's proxies
    return stack


def _place(frame: FrameType | None) -> tuple[str, str]:
    return (
        ("", "") if frame is None else (frame.f_globals.get("__name__", ""), frame.f_code.co_name)
    )


def _locals(coroutine: CoroutineType[Any, Any, Any]) -> dict[str, Any]:
    return {} if coroutine.cr_frame is None else coroutine.cr_frame.f_locals


def _held(stack: list[CoroutineType[Any, Any, Any]]) -> Iterator[object]:
    """Yield the variables of coroutines, and the managers of their open `with` blocks."""
    for each in gc.get_referents(*stack):
        yield each.__self__ if type(each) is MethodType else each


def _race_in(stack: list[CoroutineType[Any, Any, Any]]) -> str:
    for coroutine in stack:
        module, function = _place(coroutine.cr_frame)
        if module != "asyncio.tasks":
            continue
        names = _locals(coroutine)
        if function == "_wait_for_one":
            return "as_completed"
        if function in ("wait", "wait_for") and (
            names["timeout"] is not None
            or names.get("return_when", asyncio.ALL_COMPLETED) != asyncio.ALL_COMPLETED
        ):
            return function
    for each in _held(stack):
        if type(each) is asyncio.Timeout and each.when() is not None and _is_open(each):
            return "timeout"
    return ""


def _is_open(timeout: asyncio.Timeout) -> bool:
    """A variable may still refer to one whose block has ended."""
    return "[active]" in repr(timeout)


def _joined(task: Task) -> Collection[Future]:
    """Return the tasks and `gather`s that a task is waiting for."""
    waiter = waiter_of(task)
    if isinstance(waiter, asyncio.Task) or hasattr(waiter, "_children"):
        assert waiter is not None
        return [waiter]
    for innermost in _stack(task)[-1:]:
        place = _place(innermost.cr_frame)
        if place[0] == "asyncio.taskgroups":
            return list(_locals(innermost)["self"]._tasks)
        if place == ("asyncio.tasks", "_wait"):
            return list(_locals(innermost)["fs"])
        if place == ("asyncio.tasks", "wait_for"):
            return [_locals(innermost)["fut"]]
    return []


def _waits_for(ancestor: Task, task: Task) -> bool:
    pending: list[Future] = [ancestor]
    seen: set[Future] = set()
    while pending and (future := pending.pop()) is not task:
        if future not in seen and not future.done():
            seen.add(future)
            is_task = isinstance(future, asyncio.Task)
            pending += _joined(future) if is_task else getattr(future, "_children", ())  # type: ignore[arg-type]
    return future is task


def _awaited_lock(task: Task) -> object | None:
    for innermost in _stack(task)[-1:]:
        if _place(innermost.cr_frame) == ("asyncio.locks", "acquire"):
            lock: object = _locals(innermost)["self"]
            return lock
    return None
