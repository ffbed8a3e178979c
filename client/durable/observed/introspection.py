"""All that durable tasks read from asyncio's private state, closures, frames and bytecode.

Python has no public answer to these questions. Each function says what it returns when it cannot
tell, and that answer is the safe one: a run stays in its worker longer, or it gets a warning.

    is_working           Can any of these tasks make progress?
    is_waiting_for       Does one task wait for another?
    awaited_by           What does a task wait for?
    has_failed           Has a task ended with an error?
    has_ready_callbacks  Has a loop anything to run now?
    has_other_timers     Could a timer of this loop be a time limit?
    waits_for_threads    Is a thread only waiting for other threads, or for work from its pool?
    is_in_finally        Is the calling code of a handler cleaning up?
    calling_line         Which line has made a call?

A future that a done callback holds is a *join*, as in `gather`, `shield` and any task group.
asyncio's call graph cannot find these: it has a task group's owner wait for the members from their
start, even while it reads a socket.
"""

import asyncio
import dis
import functools
import gc
import sys
import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from itertools import dropwhile, pairwise, takewhile
from traceback import walk_stack
from types import CodeType, CoroutineType, FrameType, MethodType
from typing import Any

Task = asyncio.Task[Any]
Future = asyncio.Future[Any]

_ACQUIRES = (asyncio.Lock.acquire.__code__, asyncio.Semaphore.acquire.__code__)
_NOT_IN_FINALLY = ("CHECK_EXC_MATCH", "CHECK_EG_MATCH", "WITH_EXCEPT_START")
"""The instructions by which the handler of an `except`, `except*` or `with` is recognised."""


# --- tasks and loops -------------------------------------------------------------------------


def is_working(
    tasks: Collection[Task],
    parked: Collection[Future],
    passive: Collection[Task],
    family: Iterable[Task],
    has_timer: Callable[[Task], bool],
    waiting_threads: int = 0,
) -> bool:
    """Whether any of these tasks, or a task that they wait for, needs more than `parked`.

    A task in `passive` rests whatever it waits for. `family` has all that they could wait for.
    Up to `waiting_threads` calls in an executor count as resting. A wait that is not
    recognised counts as work.
    """
    joined = functools.cache(lambda: _joins(family))
    pending: list[Future] = list(tasks)
    seen: set[Future] = set()
    resting: list[Task] = []
    wanted: set[int] = set()
    while pending:
        future = pending.pop()
        if future in seen or future.done() or future in parked:
            continue
        seen.add(future)
        # asyncio chains an executor's future by a callback from that module.
        if waiting_threads and "asyncio.futures" in map(module_of, _callbacks(future)):
            waiting_threads -= 1  # it is a call in an executor
        elif not isinstance(future, asyncio.Task):
            # The future of `gather` lists its members.
            # Other joins are found through their callbacks.
            members = getattr(future, "_children", None) or joined().get(future)
            if not members or all(each.done() for each in members) or _has_others(members, future):
                return True
            pending += members
        elif (waiter := awaited_by(future)) is None:
            return True
        elif future in passive:
            resting.append(future)
        elif waiter not in parked and (lock := _awaited_lock(future)) is not None:
            wanted.add(id(lock))
            # The task's timer can end its wait for the lock, whichever task holds it.
            if has_timer(future):
                return True
        else:
            resting.append(future)
            pending.append(waiter)
    # A lock that no waiting branch holds belongs to another execution, which will release it.
    return bool(wanted) and not wanted <= {id(x) for task in resting for x in _entered_by(task)}


def is_waiting_for(task: Task, other: Task) -> bool:
    """Whether a task awaits another, directly or through joins. False if it cannot tell."""
    found: list[Future] = [other]
    for future in found:
        found += [join for join in _joins_of(future) if join not in found]
    return getattr(task, "_fut_waiter", None) in found


def awaited_by(task: Task) -> Future | None:
    """Return the unfinished future that a task awaits. None if it can run, or if it cannot tell."""
    waiter: Future | None = getattr(task, "_fut_waiter", None)
    return None if waiter is None or waiter.done() else waiter


def has_failed(branch: object) -> bool:
    """Whether this is a task that has raised. False if it cannot tell, so its error is stored.

    `Task.exception` would silence asyncio's report of an error that nobody retrieves.
    """
    return getattr(branch, "_exception", None) is not None


def has_ready_callbacks(loop: asyncio.AbstractEventLoop) -> bool:
    """Whether a loop has callbacks to run without waiting. True if it cannot tell."""
    return bool(getattr(loop, "_ready", True))


def has_other_timers(loop: asyncio.AbstractEventLoop) -> bool:
    """Whether a loop has a live timer that is not Timeball's. True if it cannot tell."""
    if (timers := getattr(loop, "_scheduled", None)) is None:
        return True
    callbacks = (getattr(each, "_callback", None) for each in timers if not each.cancelled())
    return any(not module_of(each).startswith("timeball.client.durable.") for each in callbacks)


def module_of(callback: object) -> str:
    """Return the module that defines a callback. A compiled method has none, but its class has."""
    owner = type(getattr(callback, "__self__", None))
    return str(getattr(callback, "__module__", None) or owner.__module__)


def _joins(family: Iterable[Task]) -> dict[Future, list[Future]]:
    """Map each join among these tasks to the futures that it waits for."""
    pending: list[Future] = list(family)
    joined: defaultdict[Future, list[Future]] = defaultdict(list)
    for future in pending:
        for join in _joins_of(future):
            if join not in joined:
                pending.append(join)
            joined[join].append(future)
    return joined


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
        # A future or a loop refers to unrelated futures, which would be taken for joins.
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


# --- locks -----------------------------------------------------------------------------------
# A lock does not record its holder, so only the coroutines tell whether a parked branch has it.


def _coroutines(task: Task) -> Iterator[CoroutineType[Any, Any, Any]]:
    awaited: Any = task.get_coro()
    # `_coroutine` unwraps the proxies `exits._Contained` and `calls.CallCoroutine`.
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
    # The manager of an open `with` block is in no variable.
    # Only its bound exit method is on the coroutine's stack, which the collector can see.
    for each in gc.get_referents(*_coroutines(task)):
        yield each.__self__ if type(each) is MethodType else each


# --- frames ----------------------------------------------------------------------------------


def waits_for_threads(thread: threading.Thread) -> bool:
    """Whether a thread is in `join`, waits for the futures of a pool, or is a pool's idle worker.

    False if it cannot tell.
    """
    frame = sys._current_frames().get(thread.ident or 0)
    if frame is not None and _place_of(frame) == ("concurrent.futures.thread", "_worker"):
        # A worker of a pool is also in this frame just before it takes queued work.
        queue = frame.f_locals.get("work_queue")
        return queue is not None and bool(queue.empty())
    innermost = frame
    while frame is not None and (place := _place_of(frame))[0] == "threading":
        if place[1] == "join":
            return True
        frame = frame.f_back
    # The thread waits only if a frame of `threading` was innermost. Otherwise it is running.
    if frame is None or frame is innermost:
        return False
    return _place_of(frame)[0] == "concurrent.futures._base"


def _place_of(frame: FrameType) -> tuple[str, str]:
    return str(frame.f_globals.get("__name__")), frame.f_code.co_name


def calling_line(depth: int) -> object:
    """Identify the line that is this many calls above the caller. This is never stored."""
    frame = sys._getframe(depth + 1)
    return frame.f_code, frame.f_lineno


def is_in_finally() -> bool:
    """Whether the caller is in a `finally` block of its handler, or leaves a `with` block."""
    return any(
        frame.f_code.co_name in ("__exit__", "__aexit__")
        or frame.f_lineno in _finally_lines(frame.f_code)
        for frame in _frames_of_handler()
    )


def _frames_of_handler() -> Iterator[FrameType]:
    def is_ours(frame: FrameType) -> bool:
        return str(frame.f_globals.get("__name__")).startswith(("timeball.client.", "asyncio."))

    frames = (frame for frame, _ in walk_stack(sys._getframe()))
    # Frames outside the handler are the worker's, whose `finally` blocks are not the task's.
    return takewhile(lambda frame: not is_ours(frame), dropwhile(is_ours, frames))


@functools.lru_cache(maxsize=256)
def _finally_lines(code: CodeType) -> set[int | None]:
    """Return the lines of a function's `finally` blocks. Its file may have changed since its load.

    Python compiles one copy of each such block as an exception handler. The instructions of a
    handler share one *target*, to which their own errors jump, and the targets of nested blocks
    lead there too. A bare `except` differs from `finally` by dropping the error at once.
    """
    bytecode: Any = dis.Bytecode(code)
    targets = {at: x.target for x in bytecode.exception_entries for at in range(x.start, x.end)}
    handlers = {x.offset: y.opname for x, y in pairwise(bytecode) if x.opname == "PUSH_EXC_INFO"}
    blocks = {targets[at] for at, first in handlers.items() if first != "POP_TOP"}
    blocks -= {targets[x.offset] for x in bytecode if x.opname in _NOT_IN_FINALLY}
    # A `try` block lies within whatever encloses its handler, and not within that handler.
    outer = {at: targets.get(targets[at] if at in handlers else at) for at in targets.values()}
    while nested := {at for at in outer if outer[at] in blocks} - blocks:
        blocks |= nested
    return {x.positions.lineno for x in bytecode if targets.get(x.offset) in blocks}
