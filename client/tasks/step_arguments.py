"""Gives a task that runs as a workflow step the arguments that are its parents' results.

A parent's worker has checked its result against its return annotation. If the parameter has the
same annotation, decoding by that is enough. Otherwise the header `OUTPUTS` names the parent's
return type, so that the worker can restore the value and check it like any other argument.
"""

import functools
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import groupby
from typing import Any

import msgspec

from timeball.client.api.client import Client
from timeball.client.errors import InvalidRequest
from timeball.client.handlers.context import ExecutionContext, NonRetryable
from timeball.client.messages import ParentResult, ResultTypes, split_result
from timeball.client.tasks.arguments import InvalidArguments, Parameters, TypeHint
from timeball.client.tasks.envelope import Envelope
from timeball.client.tasks.result_type import ResultType
from timeball.client.values.non_finite import as_floats
from timeball.client.values.unchecked import UNCHECKED
from timeball.client.values.utc_offsets import with_offsets
from timeball.client.values.value_types import ANY, ValueType, decode_result, decodes_alike
from timeball.client.values.zones import zone_hints, zones_in
from timeball.client.workflows.steps import INPUTS, Output, select, take_outputs

OUTPUTS = "timeball-outputs"

_Run = tuple[int, str, str]
"""Consecutive outputs of one task: their number, the task, and its type's key or "" for JSON."""
_Described = dict[str, list[_Run]]


async def read_parents(context: ExecutionContext, *, blocking: bool) -> list[ParentResult]:
    """Return the results that came with the delivery, or read them if they were too large."""
    assert context.step is not None
    if context.step.parents is not None:
        return context.step.parents
    return await fetch_parents(context, context.execution_id, blocking=blocking)


async def fetch_parents(
    context: ExecutionContext, execution_id: str, *, blocking: bool
) -> list[ParentResult]:
    """Read the results of a step's parents from the cluster."""
    if not blocking:
        return await context.client._all_parent_results(execution_id)
    parents: list[ParentResult] = context.sync_client._invoke(
        Client._all_parent_results, (execution_id,), {}
    )
    return parents


def with_outputs_apart(parameters: Parameters, sent: dict[str, Any]) -> dict[str, Any]:
    """Give each output among `*args` a name, unless that is a plain list of outputs."""
    shape = parameters.shape
    if shape.rest not in sent or take_outputs({"": sent[shape.rest]})[0]:
        return sent
    items = {shape.item_name(at): item for at, item in enumerate(sent[shape.rest])}
    names, _ = take_outputs(others := dict(items))
    return sent | {shape.rest: tuple(others.values())} | {name: items[name] for name in names}


def describe_outputs(parameters: Parameters, outputs: Mapping[str, Any]) -> dict[str, str]:
    """Return the envelope's headers for these arguments, each an output or a list of them."""
    described: dict[str, list[_Run]] = {}
    for name, given in outputs.items():
        wanted = parameters.type_of(name).kind
        # The steps that a parent adds give a list of results,
        # although one placeholder stands for them.
        if not isinstance(given, Output) or given.added_task is not None:
            wanted = parameters.item_type_of(name)
        listed = [given] if isinstance(given, Output) else given
        groups = [(kind, len(list(run))) for kind, run in groupby(each.returns for each in listed)]
        with suppress(TypeError):  # a return annotation that cannot be evaluated says nothing
            # With `check_result=False`, a result need not match the parent's annotation.
            if all(kind.is_checked for kind, _ in groups) and not all(
                wanted is not None and decodes_alike(kind.type, wanted) for kind, _ in groups
            ):
                described[name] = [
                    (count, kind.task, "" if kind.type.is_json else kind.type.key)
                    for kind, count in groups
                ]
    return {OUTPUTS: msgspec.json.encode(described).decode()} if described else {}


def decode_with_parents(
    parameters: Parameters, envelope: Envelope, parents: Sequence[ParentResult]
) -> dict[str, Any]:
    """Return the function's arguments. A parent that did not succeed gives None.

    Raises `InvalidArguments`, or `NonRetryable` if a result was not stored as it was returned, or
    if such a None is what the task does not accept.
    """
    args = dict(envelope.args)
    hints = list(envelope.hints)
    try:
        selected = select(args.pop(INPUTS), parents)
        described = msgspec.json.decode(envelope.headers.get(OUTPUTS, "{}"), type=_Described)
    except (ValueError, msgspec.DecodeError) as error:
        raise InvalidArguments(f"{envelope.task}: {error}") from None
    try:
        for name, chosen in selected.items():
            argument = _Argument(parameters, envelope.task, name, chosen)
            if name in described:
                args[name], found = argument.as_submitted(described[name])
            else:
                args[name], found = argument.as_stored()
            hints += found
        return parameters.decode(args, hints)
    except InvalidArguments as error:
        used = (one for chosen in selected.values() for one in _listed(chosen))
        if missing := next((each for each in used if each.state != "succeeded"), None):
            # The parent has ended, so each retry would get the same None.
            raise NonRetryable(
                f"step {missing.step!r} is {missing.state}, so its output is None ({error}); "
                "allow None in the annotation"
            ) from None
        raise


class _Argument:
    """An argument that is one parent's result, or a list of results."""

    def __init__(
        self,
        parameters: Parameters,
        task: str,
        name: str,
        chosen: ParentResult | list[ParentResult],
    ) -> None:
        self._parameters = parameters
        self._field = f"{task}.{name}"
        self._name = name
        self._is_list = isinstance(chosen, list)
        self._parents = list(map(_with_types, _listed(chosen)))

    def as_stored(self) -> tuple[Any, list[TypeHint]]:
        """Return the argument and its hints, for the parameter's own annotation to decode."""
        hints: list[TypeHint] = []
        results = [parent.result for parent in self._parents]
        for index, parent in enumerate(self._parents):
            if types := parent.result_types:
                if types.altered:
                    self._actual_type(parent, types)
                result, types = as_floats(parent.result, types)
                at: TypeHint = [self._name, index] if self._is_list else [self._name]
                # A result's hints start at the result, so their paths need this argument's name.
                hints += [[*hint[:1], *at, *hint[2:]] for hint in types.hints]
                hints += zone_hints(types.zones, *at)
                results[index] = with_offsets(result, types.utc_offsets)
        return results if self._is_list else results[0], hints

    def as_submitted(self, runs: list[_Run]) -> tuple[Any, list[TypeHint]]:
        """Restore what the parents returned, and encode it as a submit would."""
        values: list[Any] = []
        for position, (count, task, key) in enumerate(runs, 1):
            # The number of steps that a parent adds is unknown at the submit, so the last entry of
            # `runs` takes the rest.
            end = None if position == len(runs) else len(values) + count
            if parents := self._parents[len(values) : end]:
                kind = self._returned_by(task, key)
                values += [self._returned(parent, kind) for parent in parents]
        kind = self._parameters.type_of(self._name)
        others = frozenset(self._parameters.signature.parameters) - {self._name}
        try:
            value = kind.collect(values) if self._is_list else values[0]
            # This form is only decoded again in this process, so it may be large, or hold NaN.
            plain, hints = self._parameters.encode(
                {self._name: value}, others, math.inf, any_float=True
            )
        except (InvalidRequest, LookupError, TypeError) as error:
            raise InvalidArguments(str(error)) from None
        if self._is_list:  # the annotation chooses the container
            hints = [hint for hint in hints if len(hint) > 2 or hint[0] == UNCHECKED]
        return plain[self._name], hints + zone_hints(zones_in(value), self._name)

    def _returned_by(self, task: str, key: str) -> ValueType:
        if (kind := ResultType.find(task, key) if key else ANY) is None:
            raise InvalidArguments(
                f"{self._field}: this worker does not know the return type of task {task!r}; "
                "import that task's module in it, or give the parameter the same annotation"
            )
        return kind

    def _returned(self, parent: ParentResult, kind: ValueType) -> Any:
        types = parent.result_types
        if types is not None and types.altered:
            kind = self._actual_type(parent, types)
        try:
            return None if parent.result is None else decode_result(kind, parent.result, types)
        except ValueError as error:
            raise InvalidArguments(
                f"{self._field}: the result of step {parent.step!r} does not match its return "
                f"annotation ({error})"
            ) from None

    def _actual_type(self, parent: ParentResult, types: ResultTypes) -> ValueType:
        """Return the parameter's type if it restores what the parent's annotation does not."""
        kind = self._wanted
        if kind is None or types.actual_type not in kind.keys:
            raise NonRetryable(
                f"{self._field}: the result of step {parent.step!r} was not stored as it was "
                f"returned ({types.altered})"
            )
        return kind

    @functools.cached_property
    def _wanted(self) -> ValueType | None:
        kind = self._parameters.type_of(self._name)
        if not self._is_list:
            return kind
        item = self._parameters.item_type_of(self._name)
        return None if item is None else ValueType(item)


def _listed(chosen: ParentResult | list[ParentResult]) -> list[ParentResult]:
    return chosen if isinstance(chosen, list) else [chosen]


def _with_types(parent: ParentResult) -> ParentResult:
    if parent.result_types is None and type(parent.result) is dict:
        result, types = split_result(parent.result)
        return msgspec.structs.replace(parent, result=result, result_types=types)
    return parent
