"""Answers a durable run's questions about the asyncio tasks of its handler.

A *branch* is an asyncio task or a thread that runs a handler's code. The handler's own task is the
*root*, and the tasks that descend from it are its *family*. A *tick* is a number from one counter,
which says which of two events in this process came first. Example:

    async def ship():                                       root
        async with asyncio.timeout(60):                     ├── a timer, at tick 7
            await asyncio.gather(pack(), label())           ├── the task "1.", at tick 8
                                                            └── the task "2.", at tick 9

The timer `encloses` both tasks, because it is older. What the root did before tick 8 `is_ordered`
before all that they do, but the two may overtake each other in a replay. While `pack` waits for a
message and `label` reads a socket, the family `is_working`, so the run must not suspend.

The answers come from the records of `base.task_tree` and `timers`. Those are complete only in an
*observed* loop, which is the worker's. A plain handler may run a loop of its own. That one serves
no other job, so all of its tasks count as the handler's.
"""

import asyncio
import math
import threading
from collections.abc import Collection, Iterator
from itertools import pairwise

from timeball.client.durable.base.task_tree import FAMILIES, ORIGINS
from timeball.client.durable.observed import introspection
from timeball.client.durable.observed.introspection import Future
from timeball.client.durable.observed.introspection import Task as Task
from timeball.client.durable.observed.timers import TIMERS, HandlerTimer
from timeball.client.handlers.exits import is_observed

SPREAD_STEPS = 16
"""Loop iterations in which a cancellation gets through nested task groups."""


# --- the tree --------------------------------------------------------------------------------


def mark_as_root() -> None:
    """Record that the handler runs in the current task, which middleware may have started."""
    if (task := asyncio.current_task()) is not None:
        ORIGINS.pop(task, None)
        TIMERS.pop(task, None)  # the limits of middleware are those of one run


def current_branch(blocking: bool = False) -> object:
    """Return the caller's asyncio task; its thread if it has none, or makes a blocking call."""
    try:
        task = None if blocking else asyncio.current_task()
    except RuntimeError:  # no event loop is running
        task = None
    return task or threading.current_thread()


def root_of(task: Task) -> Task:
    """Return the root of a task's family."""
    origin = ORIGINS.get(task)
    return (origin and origin.root()) or task


def path_of(task: Task | None) -> str:
    """Return the name that a task has in every replay, such as "2.1."; "" if it has none."""
    origin = None if task is None else ORIGINS.get(task)
    return "" if origin is None else origin.path


def is_alone(branch: object) -> bool:
    """Whether this is a root, and all tasks that it has started have ended."""
    if not isinstance(branch, asyncio.Task) or root_of(branch) is not branch:
        return False
    loop = branch.get_loop()
    if not is_observed(loop):
        return len(asyncio.all_tasks(loop)) <= 1
    return all(each.done() for each in FAMILIES.get(branch, ()))


def roots_of(tasks: Collection[Task]) -> set[Task]:
    """Return the tasks that must rest before these can suspend, and that are then cancelled."""
    roots = set(map(root_of, tasks))
    for loop in {task.get_loop() for task in tasks}:
        if not is_observed(loop):
            roots |= asyncio.all_tasks(loop)
    return roots


def family_of(tasks: Collection[Task]) -> Iterator[Task]:
    """Yield all tasks of the handlers of these tasks, with their roots."""
    for root in roots_of(tasks):
        yield root
        yield from list(FAMILIES.get(root, ()))  # a copy, because the caller may start a task


def lineage(task: Task | None) -> Iterator[Task]:
    """Yield a task, the task that started it, and so on."""
    while task is not None:
        yield task
        origin = ORIGINS.get(task)
        task = None if origin is None else origin.parent()


def _child_towards(ancestor: Task, task: Task) -> Task | None:
    """Return the child of `ancestor` that is this task, or from which it descends."""
    return next((child for child, parent in pairwise(lineage(task)) if parent is ancestor), None)


def is_ordered(earlier: object, at: int, later: object) -> bool:
    """Whether what the branch `earlier` did at the tick `at` precedes `later` in every replay."""
    if earlier is later:
        return True
    if not (isinstance(earlier, asyncio.Task) and isinstance(later, asyncio.Task)):
        return False  # the order of threads is not recorded
    if earlier.done() and later in lineage(earlier):
        return True  # a task is taken to have waited for a descendant that has ended
    if later not in ORIGINS:
        return False
    if (child := _child_towards(earlier, later)) is not None:
        return ORIGINS[child].tick > at
    # Otherwise `earlier` must have ended, and `later` must be in a part of the tree that was begun
    # after `at`. That part starts below the nearest ancestor that both have.
    shared = set(lineage(earlier))
    own = [task for task in lineage(later) if task not in shared and task in ORIGINS]
    top = own[-1] if own else later
    return earlier.done() and ORIGINS[top].tick > at


# --- timers ----------------------------------------------------------------------------------


def timers_around(task: Task) -> list[HandlerTimer]:
    """Return the live timers of a task, and those of its ancestors that enclose it."""
    if not TIMERS:
        return []
    # Each call of a script is a root although it has a parent, whose timers are not its limits.
    owners = [each for each in lineage(task) if each in TIMERS and root_of(each) is root_of(task)]
    timers = [timer for owner in owners for timer in list(TIMERS.get(owner, ()))]
    return [timer for timer in timers if timer.is_live and encloses(timer, task)]


def encloses(timer: HandlerTimer, task: Task) -> bool:
    """Whether a task runs inside the block that a timer limits."""
    if timer.task is task:
        return True
    child = _child_towards(timer.task, task)
    if child is None:
        return False
    ticks = TIMERS.get(timer.task)
    if ticks is not None and ticks.get(timer, math.inf) < ORIGINS[child].tick:
        return True
    # A timer that is newer than the child limits it only if its own task waits for that child,
    # as in `asyncio.wait_for(child, 60)`.
    return introspection.is_waiting_for(timer.task, child)


# --- progress --------------------------------------------------------------------------------


def is_working(
    tasks: Collection[Task],
    parked: Collection[Future],
    passive: Collection[Task] = (),
    waiting_threads: int = 0,
) -> bool:
    """Whether one of these tasks, or one that they wait for, can go on while durable calls wait.

    Args:
        tasks: Where the search begins.
        parked: The futures for which those calls wait.
        passive: Tasks that count as resting, whatever they wait for.
        waiting_threads: How many calls in an executor are such calls themselves.
    """
    return introspection.is_working(
        tasks=tasks,
        parked=parked,
        passive=passive,
        family=family_of(tasks),
        has_timer=lambda task: any(timer.is_live for timer in TIMERS.get(task, ())),
        waiting_threads=waiting_threads,
    )


def activity(task: Task) -> object:
    """Return a value that stays equal while no task of this task's handler runs or can run.

    The caller compares the values of two iterations of the loop. A new `object()` equals no other
    value, so it stands for "active".
    """
    loop = task.get_loop()
    if not is_observed(loop):  # it counts no steps, so any ready callback may be the handler's
        return object() if introspection.has_ready_callbacks(loop) else None
    root = root_of(task)
    family = FAMILIES.get(root)
    steps = family.steps if family else None
    # The root's own steps are not counted, but it awaits another future after each.
    return steps, root.done() or introspection.awaited_by(root) or object()
