"""Checks the name of a durable call, and numbers its repeats by their position."""

import re
from dataclasses import dataclass

from timeball.client.durable.base.task_tree import TICKS
from timeball.client.durable.errors import CheckpointError
from timeball.client.durable.observed.branches import is_ordered
from timeball.client.durable.record.calls import DurableCall
from timeball.client.messages import MAX_CHECKPOINT_NAME, MAX_CHECKPOINTS, clip
from timeball.client.messages.internal_records import is_internal

# A name must leave room for the highest number that a repeat can get.
MAX_NAME = MAX_CHECKPOINT_NAME - len(f"#{MAX_CHECKPOINTS}")
_NUMBERED = re.compile(r"#\d+\Z")


def checked_name(name: object) -> str:
    """Return a name as a plain string. Raises TypeError or ValueError."""
    if not isinstance(name, str):
        raise TypeError(
            f"the first argument of a durable call is its name, got {clip(repr(name), 80)}"
        )
    name = str.encode(name, errors="backslashreplace").decode()  # a lone surrogate cannot be sent
    if not 0 < len(name) <= MAX_NAME or is_internal(name):
        raise ValueError(
            f"a name has 1 to {MAX_NAME} characters and does not start with '$', got"
            f" {clip(repr(name), 80)}"
        )
    return name


@dataclass(slots=True)
class _Use:
    branch: object
    count: int = 0
    tick: int = 0
    unfinished: DurableCall | None = None
    """The latest call of this name that ended without an outcome."""


class UsedNames:
    """The names that one call of a handler has used."""

    def __init__(self) -> None:
        self._uses: dict[str, _Use] = {}

    def number(self, call: DurableCall, branch: object) -> str:
        """Return "poll", "poll#2" and so on. `branch` is the caller's asyncio task or thread."""
        name = call.scoped_name
        if (use := self._uses.get(name)) is None:
            use = self._uses[name] = _Use(branch)
        elif not is_ordered(use.branch, use.tick, branch):
            raise CheckpointError(
                f"the name {name!r} is used in concurrent branches, whose values a replay could "
                f'swap; give each branch its own names, such as f"{name} {{item}}", '
                "or its own `with run.scope(…):`"
            )
        elif use.unfinished is not None and call.may_repeat(use.unfinished):
            # A retry keeps the key of the first try, so that a provider applies its effect once.
            call.repeats = use.unfinished.repeats or use.unfinished.name
            use.unfinished = None
        use.branch = branch
        use.tick = next(TICKS)
        use.count += 1
        # A name that looks numbered always gets a number, so that it cannot equal another's repeat.
        return name if use.count == 1 and not _NUMBERED.search(name) else f"{name}#{use.count}"

    def note_unfinished(self, call: DurableCall) -> None:
        """Record that a call has raised, or was cancelled, before it had an outcome."""
        if (use := self._uses.get(call.scoped_name)) is not None:
            use.unfinished = call
