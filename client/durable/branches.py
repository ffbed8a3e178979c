"""Relates the asyncio tasks of a handler: their order, their timers, and what they wait for.

The worker records which task has started which (`handlers.exits`) and their timers
(`durable.timers`). A run may suspend only when none of its branches can make progress, and asyncio
has no interface for that question before Python 3.14. So this module reads the future that a task
awaits, and the done callbacks of the others: a future that such a callback holds is a join, as in
`gather`, `shield` and any library's task group. A wait that is not recognised counts as work, which
keeps the run in its worker.
"""

from __future__ import annotations

import asyncio
import functools
import gc
import math
import threading
from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import suppress
from types import CoroutineType, MethodType
from typing import Any

from timeball.client.durable.timers import TIMERS, Timer
from timeball.client.handlers.exits import FAMILIES, ORIGINS, is_observed

Task = asyncio.Task[Any]
Future = asyncio.Future[Any]

_EARLY = (asyncio.FIRST_COMPLETED, asyncio.FIRST_EXCEPTION)
_ACQUIRES = (asyncio.Lock.acquire.__code__, asyncio.Semaphore.acquire.__code__)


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
    return all(each.done() for each in FAMILIES.get(branch, ()))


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


def timers_around(task: Task) -> list[Timer]:
    """Return the live timers of a task, and those of its ancestors that enclose it."""
    if not TIMERS:
        return []
    owners = [each for each in lineage(task) if each in TIMERS and root_of(each) is root_of(task)]
    timers = [timer for owner in owners for timer in list(TIMERS.get(owner, ()))]
    return [timer for timer in timers if timer.is_live and encloses(timer, task)]


def encloses(timer: Timer, task: Task) -> bool:
    """Whether a timer is a task's own, or an ancestor's that is older or is waiting for it."""
    if timer.task is task or timer.task not in (line := list(lineage(task))):
        return timer.task is task
    child = line[line.index(timer.task) - 1]
    ticks = TIMERS.get(timer.task)
    if ticks is not None and ticks.get(timer, math.inf) < ORIGINS[child].tick:
        return True
    return _waiter_of(timer.task) in _dependents(child)


# --- joins -----------------------------------------------------------------------------------


def race_around(task: Task) -> str:
    """Name the function of asyncio that goes on with whichever task ends first; "" if none."""
    for each in lineage(task):
        for callback in (one for future in _dependents(each) for one in _callbacks(future)):
            if getattr(callback, "__module__", "") == "asyncio.tasks":
                for held in _held_by(callback):
                    if isinstance(held, asyncio.Queue):
                        return "asyncio.as_completed"
                    if type(held) is str and held in _EARLY:
                        return "asyncio.wait"
    return ""


def is_working(tasks: Collection[Task], parked: Collection[Future]) -> bool:
    """Whether any of these tasks, or a task that they wait for, needs more than `parked`."""
    joined = functools.cache(lambda: _joins(tasks))
    pending: list[Future] = list(tasks)
    seen: set[Future] = set()
    resting: list[Task] = []
    wanted: set[int] = set()
    while pending:
        future = pending.pop()
        if future in seen or future.done() or future in parked:
            continue
        seen.add(future)
        if not isinstance(future, asyncio.Task):
            members = getattr(future, "_children", None) or joined().get(future)
            if not members or all(each.done() for each in members) or _has_others(members, future):
                return True
            pending += members
        elif (waiter := _waiter_of(future)) is None or waiter.done():
            return True
        elif waiter not in parked and (lock := _awaited_lock(future)) is not None:
            wanted.add(id(lock))
            if any(timer.is_live for timer in TIMERS.get(future, ())):
                return True
        else:
            resting.append(future)
            pending.append(waiter)
    # A lock that no waiting branch holds belongs to another execution, which will release it.
    return bool(wanted) and not wanted <= {id(x) for task in resting for x in _entered_by(task)}


def _joins(tasks: Collection[Task]) -> dict[Future, list[Future]]:
    """Map each join among the tasks of these handlers to the futures that it waits for."""
    loop = next(iter(tasks)).get_loop()
    family = {each for root in set(map(root_of, tasks)) for each in FAMILIES.get(root, ())}
    pending: list[Future] = list(family if is_observed(loop) else asyncio.all_tasks(loop))
    joined: defaultdict[Future, list[Future]] = defaultdict(list)
    for future in pending:
        for join in _joins_of(future):
            if join not in joined:
                pending.append(join)
            joined[join].append(future)
    return joined


def _dependents(task: Task) -> list[Future]:
    """Return a task and the joins that wait for it, directly or through other joins."""
    found: list[Future] = [task]
    for future in found:
        found += [join for join in _joins_of(future) if join not in found]
    return found


def _joins_of(future: Future) -> set[Future]:
    held = (each for callback in _callbacks(future) for each in _held_by(callback))
    return {x for x in held if isinstance(x, asyncio.Future) and not isinstance(x, asyncio.Task)}


def _has_others(members: Collection[Future], join: Future) -> bool:
    """`asyncio.wait` may also wait for futures that are not tasks, and only counts them."""
    for callback in _callbacks(next(iter(members))):
        variables = _closure_of(callback)
        if variables.get("waiter") is join and isinstance(count := variables.get("counter"), int):
            return count > len(members)
    return False


def _held_by(callback: Any) -> Iterator[object]:
    """Yield what a callback is bound to, and the attributes of that."""
    bound = [getattr(callback, "__self__", None), *_closure_of(callback).values()]
    for each in bound + list(callback.args if isinstance(callback, functools.partial) else ()):
        yield each
        if not isinstance(each, asyncio.Future | asyncio.AbstractEventLoop):
            yield from list(getattr(each, "__dict__", {}).values())


def _closure_of(callback: Any) -> dict[str, object]:
    variables = {}
    if cells := getattr(callback, "__closure__", None):
        for name, cell in zip(callback.__code__.co_freevars, cells, strict=True):
            with suppress(ValueError):  # it is not assigned yet
                variables[name] = cell.cell_contents
    return variables


def _callbacks(future: Future) -> list[object]:
    return [callback for callback, _ in getattr(future, "_callbacks", None) or ()]


def _waiter_of(task: Task) -> Future | None:
    waiter: Future | None = getattr(task, "_fut_waiter", None)
    return waiter


# --- locks -----------------------------------------------------------------------------------
# A lock does not record its holder, so only the coroutines tell whether a parked branch has it.


def _coroutines(task: Task) -> Iterator[CoroutineType[Any, Any, Any]]:
    awaited: Any = task.get_coro()
    while type(awaited := getattr(awaited, "_coroutine", awaited)) is CoroutineType:
        yield awaited
        awaited = awaited.cr_await


def _awaited_lock(task: Task) -> object | None:
    for each in _coroutines(task):
        if each.cr_code in _ACQUIRES and each.cr_frame is not None:
            lock: object = each.cr_frame.f_locals["self"]
            return lock
    return None


def _entered_by(task: Task) -> Iterator[object]:
    """Yield a task's variables, and the managers of its open `with` blocks."""
    for each in gc.get_referents(*_coroutines(task)):
        yield each.__self__ if type(each) is MethodType else each
