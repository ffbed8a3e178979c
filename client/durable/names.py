"""Numbers the repeats of a checkpoint's name, and refuses those that a replay could mix up."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass

from timeball.client.durable.branches import is_ordered
from timeball.client.durable.calls import DurableCall
from timeball.client.durable.errors import CheckpointError, CheckpointMismatch
from timeball.client.durable.timers import TICKS
from timeball.client.messages import MAX_CHECKPOINT_NAME, MAX_CHECKPOINTS
from timeball.client.values.simple import is_unicode

MAX_NAME = MAX_CHECKPOINT_NAME - len(f"#{MAX_CHECKPOINTS}")
_NUMBERED = re.compile(r"#\d+\Z")


def checked_name(name: object) -> str:
    """Return a name as a plain string. Raises TypeError or ValueError."""
    if not isinstance(name, str):
        raise TypeError(f"the first argument of a durable call is its name, got {name!r:.80}")
    if not 0 < len(name) <= MAX_NAME or name[0] == "$" or not is_unicode(name):
        raise ValueError(
            f"a name has 1 to {MAX_NAME} characters and does not start with '$', got {name!r:.80}"
        )
    return str.__str__(name)


@dataclass(slots=True)
class _Use:
    branch: object
    count: int = 0
    tick: int = 0
    unfinished: DurableCall | None = None
    """The latest call of this name that ended without an outcome."""


class Names:
    """The names that one call of a handler has used."""

    def __init__(self) -> None:
        self._uses: dict[str, _Use] = {}

    def number(
        self, call: DurableCall, branch: object, has_stored_end: Callable[[str], bool]
    ) -> str:
        """Return "poll", "poll#2" and so on. `branch` is the caller's asyncio task or thread."""
        name = call.given_name
        if (use := self._uses.get(name)) is None:
            use = self._uses[name] = _Use(branch)
        elif not is_ordered(use.branch, use.tick, branch):
            raise CheckpointError(
                f"the name {name!r} is used in concurrent branches, whose values a replay could "
                f'swap; give each branch its own names, such as f"{name} {{item}}"'
            )
        elif use.unfinished is not None and call.may_repeat(use.unfinished):
            if not has_stored_end(use.unfinished.name):
                raise _repeated(use.unfinished)
            call.repeats, use.unfinished = use.unfinished.repeats or use.unfinished.name, None
        use.branch, use.tick = branch, next(TICKS)
        use.count += 1
        # A name that looks numbered always gets a number, so that it cannot equal another's repeat.
        return name if use.count == 1 and not _NUMBERED.search(name) else f"{name}#{use.count}"

    def note_unfinished(self, call: DurableCall) -> None:
        """Record that a call has raised, or was cancelled, before it had an outcome."""
        if (use := self._uses.get(call.given_name)) is not None:
            use.unfinished = call


def _repeated(call: DurableCall) -> Exception:
    return CheckpointMismatch(
        f"checkpoint {call.name!r} has raised, and is called again with the same arguments. "
        "Put a durable sleep between the calls, catch the error inside the function, or let it "
        "fail the attempt, which is then retried"
    )
