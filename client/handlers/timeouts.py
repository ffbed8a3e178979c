"""The error of an attempt that has exceeded its timeout, and where its handler is at that time.

Nothing is recorded while a handler runs. When one times out, its thread is found by searching the
stacks of all threads for its context.
"""

import asyncio
import sys
import threading
import traceback
from collections.abc import Iterator
from contextvars import Context
from functools import partial
from types import FrameType
from typing import Any

from timeball.client.errors import LeaseLost
from timeball.client.handlers.context import CURRENT, ExecutionContext

_MAX_FRAMES = 30
_CALLERS = ("timeball.client.handlers.executors", "timeball.client.worker.runner")
"""The modules that call handlers, with the context in a local variable."""


class AttemptTimedOut(LeaseLost):
    """The attempt has run for longer than it may. Its handler's outcome is ignored."""

    why = ""
    stack = ""
    """Where the handler was, in the format of a traceback."""


def time_out(context: ExecutionContext, task: asyncio.Task[None] | None, why: str) -> None:
    """Record where a handler is, and interrupt it. Any thread may call this."""
    context.forfeit()  # also if its lease has lapsed before
    if context.loss is None:
        error = AttemptTimedOut(f"{context.execution_id}, token {context.token}: {why}")
        error.why = why
        error.stack = stack_of(context, task)
        context.lose(error)


def stack_of(context: ExecutionContext, task: asyncio.Task[None] | None = None) -> str:
    """Render the current stack of a handler; "" if it is not running in this process."""
    frames = _frames_in_thread(context)
    if frames is None:
        frames = [] if task is None else list(awaiting_frames(task.get_coro()))
    while frames and _module(frames[0]).startswith("timeball.client."):
        del frames[0]
    if not frames or _module(frames[0]).startswith("multiprocessing."):  # it waits for a process
        # A handler's process sends its own stack when it is interrupted; see `process_main`.
        return ""
    lines = traceback.StackSummary.extract((one, one.f_lineno) for one in frames[-_MAX_FRAMES:])
    text = "Traceback (most recent call last):\n" + "".join(lines.format())
    # A file name may contain a lone surrogate, which the report could not encode.
    return text.encode("utf-8", "replace").decode()


def _frames_in_thread(context: ExecutionContext) -> list[FrameType] | None:
    """Return the frames of a thread that works for a handler, outermost first."""
    stacks = sys._current_frames()
    stacks.pop(threading.get_ident(), None)  # a frame that refers to itself would keep all of them
    for innermost in stacks.values():
        frames: list[FrameType] = []
        for frame, _ in traceback.walk_stack(innermost):
            module = _module(frame)
            if module == __name__:  # that thread is searching too
                break
            if module in _CALLERS and frame.f_locals.get("context") is context:
                return frames[::-1]
            if (module, frame.f_code.co_qualname) == ("concurrent.futures.thread", "_WorkItem.run"):
                if _variables_of(frame.f_locals.get("self")).get(CURRENT) is context:
                    return frames[::-1]
                break
            frames.append(frame)
    return None


def _variables_of(item: object) -> Context:
    """Return the context variables of an executor's work item that `asyncio.to_thread` made."""
    function: Any = getattr(item, "task", (None,))[0]
    while not isinstance(owner := _owner_of(function), Context):
        if not (isinstance(function, partial) and function.args):
            return Context()
        function = function.args[0]  # `PoolWork` and virtual time each wrap the call
    return owner


def _owner_of(function: object) -> object:
    return getattr(getattr(function, "func", function), "__self__", None)


def awaiting_frames(coroutine: object) -> Iterator[FrameType]:
    """Yield the frames of a suspended coroutine, outermost first."""
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame
        coroutine = getattr(coroutine, "cr_await", None)


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))
