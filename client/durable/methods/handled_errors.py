"""Warns of a replay that goes on as if an error had never happened, after the task reacted to it.

An error from outside the durable calls is not stored, and may not happen again:

    try:
        check(order)                                # raises only in the first run
        await run.checkpoint("ship", …)             # the retry would ship a refunded order
    except Exception:
        await run.checkpoint("refund", …)
        raise

So such a call is marked. While it is the task's latest stored call, a replay should reach it before
it does anything new. A later stored call shows that the task has gone on, and the mark is ignored.
The replay is not refused, because it is right to go on after a call that only sends an alert.
"""

from __future__ import annotations

import sys
from collections.abc import Callable

from timeball.client.durable.errors import CheckpointMismatch, StoredFailure
from timeball.client.durable.record.calls import DurableCall
from timeball.client.durable.record.decision import Decision
from timeball.client.durable.record.raised import KINDS_WITH_EFFECTS, Raised
from timeball.client.durable.record.table import CheckpointTable
from timeball.client.handlers.context import ExecutionCancelled, ExecutionContext
from timeball.client.handlers.durable_methods import UNCHECKED
from timeball.client.messages import digest_of
from timeball.client.messages.internal_records import HANDLING
from timeball.client.tasks.replies import ReplyTimeout, RequestFailed

_REPLAYED = (StoredFailure, CheckpointMismatch, RequestFailed, ReplyTimeout, ExecutionCancelled)


class HandledErrors:
    """The marks of one call of a handler. `is_only` says that no other branch is running."""

    def __init__(
        self,
        context: ExecutionContext,
        table: CheckpointTable,
        decision: Decision,
        is_only: Callable[[], bool],
    ) -> None:
        self._context = context
        self._table = table
        self._decision = decision
        self._is_only = is_only
        latest = table.delivered_calls[-1] if table.delivered_calls else ""
        self._to_reach = latest if latest and _mark_of(latest) in table.stored else None

    def note_new(self, call: DurableCall, raised: Raised) -> None:
        """Mark a call that is not stored yet, if it reacts to such an error."""
        error = sys.exception()
        # A wait undoes nothing, and `run.unchecked()` is how a task says that of any other call.
        if error is None or call.kind not in KINDS_WITH_EFFECTS or UNCHECKED.get():
            return
        if not (self._decision.is_made or _is_replayed(error, raised)) and self._is_only():
            self._table.add_value_fact(_mark_of(call.name), call.name)

    def check(self) -> None:
        """Warn if the task is about to do something new, or to end, without the marked call."""
        name = self._to_reach
        # The replay of a cancelled job is meant to take another path.
        if name is None or name in self._table.made or self._context.cleaning_up:
            return
        self._to_reach = None
        self._context.warn(
            f"checkpoint {name!r} ran while the task handled an error from outside its "
            "checkpoints, and may have undone earlier steps. This run goes on without that error. "
            "Put the code that raised it into a checkpoint, or make the call inside "
            "`with run.unchecked():` if it undoes nothing"
        )


def _mark_of(name: str) -> str:
    return HANDLING + digest_of(name)


def _is_replayed(root: BaseException, raised: Raised) -> bool:
    """Whether an error stems from a durable call or a cancellation, which a replay repeats."""
    errors = [root]
    for error in errors:
        # A cancellation or a suspension is no `Exception`.
        # Links are followed, because a task may wrap a call's error in its own.
        if isinstance(error, _REPLAYED) or not isinstance(error, Exception) or raised.has(error):
            return True
        members = error.exceptions if isinstance(error, ExceptionGroup) else ()
        linked = (error.__cause__, error.__context__, *members)
        errors += [x for x in linked if x is not None and not any(x is each for each in errors)]
    return False
