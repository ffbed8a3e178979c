"""Decides where the replay of a cancelled execution is cancelled, so that it can clean up.

That is the first call that the cancellation has interrupted, or that has not been made before.
A call in a `finally` block goes ahead: the task was cleaning up when the cancellation came. If it
is a wait that the cancellation has interrupted, it begins again under another name.
Nothing is stored about this point, because each replay finds it again.
"""

from __future__ import annotations

import ast
import asyncio
import functools
import linecache
import sys
from collections.abc import Callable, Iterator, Sequence
from itertools import dropwhile, takewhile
from traceback import walk_stack
from types import FrameType
from typing import NoReturn

from timeball.client.durable.calls import DurableCall, digest_of
from timeball.client.durable.table import Table
from timeball.client.handlers.context import ExecutionCancelled, ExecutionContext
from timeball.client.messages import INTERRUPTED, Checkpoint

WHY = "the job was cancelled"


class Cleanup:
    """The cancellation of one call of a handler."""

    def __init__(self, context: ExecutionContext, table: Table) -> None:
        self.is_due = context.cleaning_up
        self.has_begun = False
        """Whether the cancellation has been raised."""
        self._context = context
        self._table = table
        self._allowed: set[str] = set()

    def note_call(
        self, call: DurableCall, blocking: bool, has_stored_end: Callable[[str], bool]
    ) -> None:
        """Call this on the stack of the code that makes the call. It may rename the call."""
        if not self.is_due:
            return
        if (stored := self._table.stored.get(call.name)) is None:
            # `except Exception` catches the cancellation of a plain function, which must not go on.
            if (self.has_begun and (not blocking or sys.exception())) or self._is_in_finally():
                self._allowed.add(call.name)
        elif is_interrupted(stored) and not has_stored_end(call.name) and self._is_in_finally():
            call.name = f"$again-{digest_of(call.name)}"
            self._allowed.add(call.name)

    def _is_in_finally(self) -> bool:
        for frame in _frames_of_handler():
            code = frame.f_code
            if code.co_name in ("__exit__", "__aexit__"):
                return True
            if (blocks := _finally_blocks(code.co_filename)) is None:
                self._context.warn(
                    f"the source of {code.co_name!r} cannot be read, so a `finally` block that it "
                    "was in when it was cancelled does not finish; clean up in a context manager"
                )
            elif any(frame.f_lineno in lines for lines in blocks):
                return True
        return False

    def stops(self, calls: Sequence[DurableCall]) -> bool:
        """Whether a call, or the calls of one `first`, must end with the cancellation."""
        return self.is_due and any(self._stops(call.name) for call in calls)

    def _stops(self, name: str) -> bool:
        stored = self._table.stored.get(name)
        return name not in self._allowed if stored is None else is_interrupted(stored)

    def raise_now(self, blocking: bool) -> NoReturn:
        """Raise the cancellation in the caller alone."""
        self.has_begun = True
        raise ExecutionCancelled(WHY) if blocking else asyncio.CancelledError(WHY)


def is_interrupted(stored: Checkpoint) -> bool:
    """Whether a wait was pending when its execution was cancelled."""
    return stored.error is not None and stored.error.error_type == INTERRUPTED


def _frames_of_handler() -> Iterator[FrameType]:
    def is_ours(frame: FrameType) -> bool:
        return str(frame.f_globals.get("__name__")).startswith(("timeball.client.", "asyncio."))

    frames = (frame for frame, _ in walk_stack(sys._getframe()))
    return takewhile(lambda frame: not is_ours(frame), dropwhile(is_ours, frames))


@functools.cache
def _finally_blocks(filename: str) -> list[range] | None:
    """A frame does not show that it is in such a block, unless an exception has led there."""
    try:
        tree = ast.parse("".join(linecache.getlines(filename)))
    except (SyntaxError, ValueError):
        return None
    if not tree.body:
        return None
    blocks = (x.finalbody for x in ast.walk(tree) if isinstance(x, ast.Try | ast.TryStar))
    return [range(body[0].lineno, (body[-1].end_lineno or 0) + 1) for body in blocks if body]
