"""Finds the line of a handler's own code that has led to a call."""

import asyncio
import sys
import threading
from collections.abc import Iterator
from itertools import takewhile
from traceback import walk_stack
from types import FrameType
from typing import Any

from timeball.client.durable.base.task_tree import ORIGINS
from timeball.client.handlers.context import ExecutionContext
from timeball.client.handlers.threads import HANDLER_THREADS, IN_POOL
from timeball.client.handlers.timeouts import awaiting_frames
from timeball.client.transport.scopes import current_loop

_NEVER_THE_USERS = sys.stdlib_module_names | {"timeball"}


def user_line(context: ExecutionContext, handler_task: asyncio.Task[Any] | None) -> str:
    """Return "file:line" of the innermost frame outside libraries; "" if there is none.

    An application that is installed looks like a library, so its outermost frame is used.
    """
    line = ""
    for frame in _frames(context, handler_task):
        if _package_of(frame) not in _NEVER_THE_USERS:
            line = f"{frame.f_code.co_filename}:{frame.f_lineno}"
            # This matches both `site-packages` and Debian's `dist-packages`.
            if "-packages" not in frame.f_code.co_filename:
                break
    return line


def _frames(
    context: ExecutionContext, handler_task: asyncio.Task[Any] | None
) -> Iterator[FrameType]:
    """A library may call from a task or thread of its own, for which the handler then waits."""
    stack = (frame for frame, _ in walk_stack(sys._getframe()))
    # The frames beyond asyncio's belong to the program that runs the loop, and not to the handler.
    yield from takewhile(lambda frame: _package_of(frame) != "asyncio", stack)
    task = asyncio.current_task() if current_loop() else handler_task
    if task is not None and current_loop() is None:
        yield from _running(task.get_coro())
    while task is not None:
        yield from reversed(list(awaiting_frames(task.get_coro())))
        # A library's task has no frame of the user's, so the search goes on in the task that made
        # it.
        origin = ORIGINS.get(task)
        task = origin.parent() if origin else None
    thread = HANDLER_THREADS.get(context) or (IN_POOL.work and threading.current_thread())
    if thread and (innermost := sys._current_frames().get(thread.ident or 0)):
        yield from (frame for frame, _ in walk_stack(innermost))
        del innermost  # it may be this frame, and that cycle would keep the values of the handler


def _running(coroutine: Any) -> list[FrameType]:
    """Return the frames of a task that has yet to yield, after it has given this thread work."""
    if getattr(coroutine, "cr_running", False):
        outermost = coroutine.cr_frame
        for ident in sys._current_frames().keys() - {threading.get_ident()}:
            innermost = sys._current_frames().get(ident)
            frames = [frame for frame, _ in walk_stack(innermost)] if innermost else []
            if outermost in frames:
                return frames[: frames.index(outermost) + 1]
    return []


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]
