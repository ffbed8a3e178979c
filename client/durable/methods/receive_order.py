"""Keeps a stored message with the receive that took it, when a deploy shifts their numbers.

A receive has no arguments to compare, so only its place among the stored calls identifies it.
A replay is refused in two cases:

- It reaches a stored receive without a call that preceded it, and after one that did not.
  Either difference alone is a step that was removed or added.
- It makes a new call between two stored receives of one name. That looks the same as the code
  after the second receive, once the first is removed.

Only calls that the handler makes with no other branch running count, since a branch may lag.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection

from timeball.client.durable.errors import CheckpointMismatch
from timeball.client.durable.methods.requests import takes_message
from timeball.client.durable.record.calls import DurableCall
from timeball.client.durable.record.decision import Decision
from timeball.client.durable.record.table import CheckpointTable
from timeball.client.handlers.durable_methods import UNCHECKED
from timeball.client.messages.internal_records import is_internal


class ReceiveOrder:
    """Compares one call of a handler with the order of the table that it began with."""

    def __init__(
        self,
        table: CheckpointTable,
        decision: Decision,
        made: Collection[str],
        is_comparable: Callable[[bool], bool],
    ) -> None:
        self._decision, self._made, self._is_comparable = decision, made, is_comparable
        self._places = {name: place for place, name in enumerate(table.stored)}
        receives = (x.name for x in table.stored.values() if x.kind == "receive")
        self._last = {x.rpartition("#")[0] or x: x for x in receives if not is_internal(x)}
        """By scoped name, the last stored receive."""
        self._steps = [name for name in reversed(self._places) if not is_internal(name)]
        """The stored calls, latest first. Those that are made leave from the end."""
        self._furthest: tuple[float, str] = (-1, "")
        """The place and the name of the finished call that is latest in the table."""
        self._taken: dict[str, str] = {}
        """By the last stored receive of a name, the latest of that name that has returned."""

    def check_stored(self, call: DurableCall, blocking: bool) -> None:
        """Fail if a stored receive now follows other calls."""
        (furthest, instead), place = self._furthest, self._places.get(call.name, math.inf)
        if furthest > place and takes_message(call) and self._counts(blocking):
            while self._steps and self._steps[-1] in self._made:
                self._steps.pop()
            if self._steps and self._places[skipped := self._steps[-1]] < place:
                self._fail(call.name, f"followed {skipped!r}, but now follows {instead!r}")

    def check_new(self, call: DurableCall, blocking: bool) -> None:
        """Fail if a call that is not stored may act on the message of an earlier receive."""
        self._taken = {last: x for last, x in self._taken.items() if last not in self._made}
        if self._taken and not is_internal(call.name) and self._counts(blocking):
            last, taken = self._taken.popitem()
            self._fail(taken, f"now leads to the new call {call.name!r} before the stored {last!r}")

    def note_outcome(self, call: DurableCall, blocking: bool) -> None:
        """Record that the task sees the outcome of a call."""
        if self._last and self._counts(blocking):
            if not is_internal(call.name):
                place = self._places.get(call.name, math.inf)
                self._furthest = max(self._furthest, (place, call.name))
            if takes_message(call) and (last := self._last.get(call.scoped_name)):
                self._taken[last] = call.name

    def _counts(self, blocking: bool) -> bool:
        if not self._is_comparable(blocking):
            self._taken.clear()  # another branch may be the one that makes the later receives
            return False
        return not UNCHECKED.get()

    def _fail(self, receive: str, change: str) -> None:
        self._decision.fail(
            CheckpointMismatch(
                f"the stored receive {receive!r} {change}, so its message may answer another "
                "question. Keep the old calls for runs in flight with run.patched or a pinned "
                "task, and get a loop's items from a checkpoint. If the message still applies, "
                "make the changed call inside `with run.unchecked():`"
            )
        )
