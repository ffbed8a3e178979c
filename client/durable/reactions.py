"""Notices that one branch has reacted to an error that another branch has not stored.

If an error ends a branch, the others may go on, and the error is not stored (see `raised`). They
may be unaware of it, or may undo earlier steps because they have seen a flag. Only the next run
tells which: if the function succeeds, a branch that had reacted no longer makes the same calls.

So a *marker* is stored before they go on. Checkpoints are delivered in order, and those between
the marker and the function's value must all be replayed before the task may go further.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping

from timeball.client.durable.calls import digest_of
from timeball.client.durable.checkpoint_values import is_raised
from timeball.client.durable.errors import CheckpointError
from timeball.client.messages import Checkpoint

KINDS_WITH_EFFECTS = ("value", "call")
_PREFIX = "$failed-"


def marker_of(name: str) -> str:
    """Return the name of the marker of a checkpoint. Its value is the checkpoint's name."""
    return _PREFIX + digest_of(name)


class Reactions:
    """The stored calls that may have been reactions, and that this run has not made yet."""

    def __init__(self, stored: Mapping[str, Checkpoint]) -> None:
        self._missing: dict[str, str] = {}
        """By the name of a call, the checkpoint that had raised before it."""
        self._succeeded: set[str] = set()
        failing: dict[str, None] = {}
        for name, each in stored.items():
            if name.startswith(_PREFIX):
                outcome = stored.get(each.value)
                if outcome is None or not is_raised(outcome.value):
                    failing[each.value] = None
            elif failing:
                failing.pop(name, None)
                if failing and each.kind in KINDS_WITH_EFFECTS:
                    self._missing[name] = next(iter(failing))

    def note_call(self, name: str) -> None:
        """Record that the task makes this call."""
        self._missing.pop(name, None)

    def note_success(self, name: str) -> None:
        """Record that this call has returned."""
        if self._missing:
            self._succeeded.add(name)

    def error(self, execution_id: str) -> CheckpointError | None:
        """Return the error for a task whose branches have ended, if it has left out a call."""
        for name, failed in list(self._missing.items()):
            if failed in self._succeeded:
                return CheckpointError(
                    f"checkpoint {name!r} ran after {failed!r} had raised in another branch. "
                    f"{failed!r} has now succeeded and the task no longer calls {name!r}, which "
                    "may have undone earlier steps. Make such a call where the error is caught. "
                    f"Once the effects are repaired, this runs {failed!r} again: timeball dead "
                    f"replay {execution_id} --from-checkpoint {shlex.quote(name)}"
                )
        return None
