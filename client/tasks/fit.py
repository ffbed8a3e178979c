"""Tells a worker, before it starts a job, whether the job's arguments fit its function.

Only the names count, also those of the fields within an argument. An unknown or a missing one means
that the job was enqueued by other code, whose workers may be on their way or still running. A value
of the wrong type fails the attempt.
"""

import inspect
from datetime import timedelta
from typing import Any

from timeball.client.messages import MAX_DELAY_MS
from timeball.client.tasks.arguments import Parameters
from timeball.client.workflows.steps import INPUTS

WAIT_FOR_WORKER = timedelta(hours=1)


class Fit:
    """The parameters of one task, and how long its jobs wait for a worker that has theirs."""

    def __init__(
        self,
        task: str,
        signature: inspect.Signature,
        wait: timedelta | None,
        typed: Parameters | None = None,
    ) -> None:
        """Raises TypeError or ValueError for an invalid `wait`."""
        given: object = WAIT_FOR_WORKER if wait is None else wait
        if not isinstance(given, timedelta):
            raise TypeError(f"task {task!r}: wait_for_worker takes a timedelta, got {given!r}")
        self.wait_ms = given // timedelta(milliseconds=1)
        if not 0 <= self.wait_ms <= MAX_DELAY_MS:
            raise ValueError(f"task {task!r}: wait_for_worker is out of range, got {given!r}")
        self._task = task
        self._signature = signature
        parameters = signature.parameters.values()
        named = [each for each in parameters if each.kind is not each.VAR_KEYWORD]
        self._known = frozenset(each.name for each in named)
        self._required = frozenset(each.name for each in named if each.default is each.empty)
        self._takes_any = len(named) < len(parameters)
        self._typed = typed

    @property
    def shape(self) -> list[Any]:
        """Equal for functions that accept the same calls."""
        parameters = self._signature.parameters.values()
        records = self._typed.records.items() if self._typed else ()
        named = [(x.name, int(x.kind), x.default is x.empty) for x in parameters]
        return [*named, *((name, check.shape) for name, check in records)]

    def misfit(self, args: dict[str, Any]) -> str:
        """Return what does not fit in the `args` of a payload; "" if everything does."""
        if self._typed and self._typed.records and (found := self._typed.unknown_field(args)):
            return found
        names: Any = args.keys()
        # A worker calls this for every job, and most jobs give all arguments.
        if names == self._known:
            return ""
        if type(inputs := args.get(INPUTS)) is dict:  # the outputs of other steps
            # An output among `*args` is named like `rest[0]`; see `CallShape.item_name`.
            names = names - {INPUTS} | {name.partition("[")[0] for name in inputs}
        if not (self._takes_any or names <= self._known):
            return f"{self._task}.{min(map(str, names - self._known))}: unknown field"
        if not names >= self._required:
            return f"{self._task}.{min(self._required - names)}: required field is missing"
        return ""
