"""Cancels the replay of a cancelled execution at the point from which it can clean up.

The replay is cancelled when one branch has reached its place and the others rest. If they may be
working, it first waits a while, and longer if stored calls are still to be made. If no branch
reaches its place, it is cancelled when a quarter of the clean-up's time is left. Cancelling sooner
would skip the `finally` blocks that a slow replay has yet to enter.

A running task learns of a cancellation from the result of a write, because a heartbeat would arrive
after its next step has begun.
"""

import asyncio
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import NoReturn

from timeball.client.durable.base.suspension import Suspended
from timeball.client.durable.observed.branches import Task
from timeball.client.durable.observed.introspection import is_in_finally
from timeball.client.durable.record.calls import DeadlineCall, DurableCall, Fields, ValueCall
from timeball.client.durable.record.run_parts import RunCore, RunPart
from timeball.client.durable.replay.interruptions import is_interrupted
from timeball.client.durable.replay.sleeps import is_sleep
from timeball.client.handlers.context import ExecutionCancelled
from timeball.client.messages import CLEANUP_CHECKPOINT, Delivery, digest_of
from timeball.client.messages.internal_records import AGAIN, CUT_SHORT, has_progress, is_internal

_SETTLE_S = 1.0
"""A clean-up's replay that has made the stored calls is cancelled this long after its latest call,
although it may be working."""
_CATCH_UP_S = 30.0
"""The same for a replay that has yet to make some of them."""
WHY = "the job was cancelled"


def is_empty_cleanup(delivery: Delivery) -> bool:
    """Whether a cancelled job is delivered only because `continue_from` has given it a record.

    Its handler must not be called: one without durable calls would do all of its work.
    """
    table = delivery.durable
    if table is None or not table.cancelled:
        return False
    return not has_progress(each.name for each in table.checkpoints)


class CleanupPoint(RunPart):
    """Decides where the replay of a cancelled execution is cancelled, so that it can clean up.

    That is the first call that the cancellation has interrupted, or that has not been made before.
    A call in a `finally` block goes ahead: the task was cleaning up when the cancellation came. If
    it is a wait that the cancellation has interrupted, it begins again under another name.
    A new call that comes before stored ones is no such point: it parks the run, as in any replay.
    Each replay finds this point again. The fact `$cleanup` separates the calls before it from the
    clean-up's own.
    """

    def __init__(self, core: RunCore, on_begin: Callable[[], None]) -> None:
        super().__init__(core)
        self.is_due = self._context.cleaning_up
        self.has_begun = False
        """Whether the cancellation has been raised."""
        self._allowed: set[str] = set()
        self._on_begin = on_begin
        self._called_s = self._clock()
        # Calls after `$cleanup` are those of an earlier try of the clean-up,
        # which come after the cancellation.
        earlier = takewhile(
            CLEANUP_CHECKPOINT.__ne__, list(self._table.stored) if self.is_due else ()
        )
        self.unmade = {name for name in earlier if not is_internal(name)}
        """The calls from before the cancellation that this run has yet to make."""

    @property
    def is_overdue(self) -> bool:
        """Whether the replay has had its time to get to where it was cancelled."""
        return self._clock() - self._called_s >= (_CATCH_UP_S if self.unmade else _SETTLE_S)

    def has_only_sleeps_left(self) -> bool:
        """Whether the replay has made all the calls that it may not leave out."""
        return all(is_sleep(self._table.stored.get(name)) for name in self.unmade.copy())

    def begin(self) -> None:
        """Record that the cancellation is raised."""
        self.has_begun = True
        self.unmade.clear()
        self._on_begin()
        # The fact is stored before the clean-up's first call, where a later replay finds it.
        self._table.add_value_fact(CLEANUP_CHECKPOINT, True)

    def cancel_early(self, task: Task) -> None:
        """Cancel a replay that is too slow, so that at least the blocks it is in clean up."""
        # A task that is cleaning up already must not be cut short by a cancellation.
        if not (self.has_begun or self._allowed):
            self._context.warn(
                "the replay for the clean-up was too slow and was cancelled where it was, so the "
                "`finally` blocks that it had not entered did not run. A replay repeats all work "
                "outside checkpoints, also `asyncio.sleep`: use `run.sleep` and checkpoints, or "
                "raise cleanup_timeout"
            )
            task.cancel(WHY)
            self.begin()

    def note_call(
        self, call: DurableCall, blocking: bool, has_stored_end: Callable[[str], bool]
    ) -> None:
        """Call this on the stack of the code that makes the call. It may rename the call."""
        if not self.is_due:
            return
        self.unmade.discard(call.name)
        self._called_s = self._clock()
        if (stored := self._table.stored.get(call.name)) is None:
            if self.allows_new(blocking):
                self._allowed.add(call.name)
        # The stored wait has ended with the cancellation, and the first write of a name wins.
        elif is_interrupted(stored) and not has_stored_end(call.name) and is_in_finally():
            call.name = f"{AGAIN}{digest_of(call.name)}"
            self._allowed.add(call.name)

    def allows_new(self, blocking: bool) -> bool:
        """Whether the code on the stack may do what no earlier run has done."""
        # `except Exception` catches the cancellation of a plain function, which must not go on.
        is_unwinding = self.has_begun and (not blocking or sys.exception() is not None)
        return not self.is_due or is_unwinding or is_in_finally()

    def stops(self, calls: Sequence[DurableCall]) -> bool:
        """Whether a call, or the calls of one `first`, must end with the cancellation."""
        # Entering a time limit has no effect, so the replay goes on to the calls in its block.
        if not self.is_due or isinstance(calls[0], DeadlineCall):
            return False
        return any(self._stops(call.name) for call in calls)

    def _stops(self, name: str) -> bool:
        stored = self._table.stored.get(name)
        return name not in self._allowed if stored is None else is_interrupted(stored)

    async def store_interrupted(
        self, call: ValueCall, fields: Fields | None, blocking: bool
    ) -> None:
        """In the run before the clean-up, store what is left of a checkpoint that was running."""
        with suppress(Exception, Suspended):  # the clean-up is then cancelled at this call
            if not has_progress(list(self._table.stored)):  # there would be no clean-up
                await self._table.write_value(CUT_SHORT, call.name, blocking)
            # A plain function goes on in its thread and has its effect, so the clean-up needs its
            # value.
            if (fields := fields or await call.outlast()) is not None:
                await self._table.write(call, fields, blocking)

    def raise_now(self, blocking: bool) -> NoReturn:
        """Raise the cancellation in the caller alone."""
        self.begin()
        raise ExecutionCancelled(WHY) if blocking else asyncio.CancelledError(WHY)
