"""Notices that a replay does not make the calls that are stored, after data or code has changed.

A name that repeats is numbered by position. If the items shift, each call would get the value of
another, which is an error. A name that is used once says which step it is, so its value stands.
"""

from __future__ import annotations

from timeball.client.handlers.context import ExecutionContext
from timeball.client.handlers.durable.errors import CheckpointMismatch
from timeball.client.messages import Checkpoint
from timeball.client.tasks.durable.calls import DurableCall, digest_of
from timeball.client.tasks.durable.table import Table

_MAX_NAMED = 5
_OPT_OUT = "If the difference does not matter, make the call inside `with run.unchecked():`"


def repeats_marker(given_name: str) -> str:
    """Return the name of the fact that a name repeats, for when no repeat is stored."""
    return f"$repeats-{digest_of(given_name)}"


class Changes:
    """Compares one call of a handler with the checkpoints that it began with."""

    def __init__(self, context: ExecutionContext, table: Table) -> None:
        self._context = context
        self._table = table
        self._unreached = {name: None for name in table.stored if not name.startswith("$")}
        self._different: dict[str, DurableCall] = {}
        """By given name, the first uses that got a value although their hash differs."""

    def note_call(self, call: DurableCall) -> None:
        """Record that the task makes a call. Raises `CheckpointMismatch`."""
        self._unreached.pop(call.name, None)
        if self._different and (first := self._different.get(call.given_name)) is not None:
            raise _shifted(first)
        if (stored := self._table.stored.get(call.name)) is not None:
            self._compare(call, stored)

    def _compare(self, call: DurableCall, stored: Checkpoint) -> None:
        if stored.kind != call.kind or not (call.call_hash and stored.call_hash):
            return
        if call.call_hash == stored.call_hash:
            return
        given, table = call.given_name, self._table.stored
        if call.name != given or f"{given}#2" in table or repeats_marker(given) in table:
            raise _shifted(call)
        self._different[given] = call
        self._context.warn(
            f"checkpoint {call.name!r} was stored for another function or other arguments, and "
            f"the stored outcome is used. If this is another step, give it another name. {_OPT_OUT}"
        )

    def warn_of_unreached(self) -> None:
        """Call this when the run has replayed all that it is going to."""
        if names := [name for name in self._unreached if name in self._table.stored]:
            more = f" and {len(names) - _MAX_NAMED} more" if len(names) > _MAX_NAMED else ""
            self._context.warn(
                f"the task has passed over the stored checkpoint "
                f"{', '.join(map(repr, names[:_MAX_NAMED]))}{more}. If a deploy has renamed a "
                "call, it runs again under its new name; keep names while executions are in flight"
            )
        enqueues = self._context.started_work
        if enqueues is not None and enqueues.count and enqueues.has_unmatched:
            self._context.warn(
                "a replay has enqueued other jobs than an earlier run, so some may be repeats. "
                "If their arguments change between runs, enqueue them in a checkpoint"
            )


def _shifted(call: DurableCall) -> CheckpointMismatch:
    return CheckpointMismatch(
        f"checkpoint {call.name!r} was stored for another function or other arguments, and its "
        "name repeats, so the items have changed. Put the item in the name, as in "
        f'f"{call.given_name} {{item}}", or get the items from a checkpoint. {_OPT_OUT}'
    )
