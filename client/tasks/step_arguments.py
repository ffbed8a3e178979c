"""Gives a task that runs as a workflow step the arguments that are its parents' results."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from timeball.client.api.client import Client
from timeball.client.handlers.context import ExecutionContext, NonRetryable
from timeball.client.messages import ParentResult
from timeball.client.tasks.arguments import InvalidArguments, Parameters
from timeball.client.tasks.envelope import Envelope
from timeball.client.workflows.inputs import INPUTS, select


async def read_parents(context: ExecutionContext) -> list[ParentResult]:
    """Return the results that came with the delivery, or read them if they were too large."""
    assert context.step is not None
    if context.step.parents is not None:
        return context.step.parents
    return await context.client._all_parent_results(context.execution_id)


def read_parents_blocking(context: ExecutionContext) -> list[ParentResult]:
    """Like `read_parents`, in a thread or process."""
    assert context.step is not None
    if context.step.parents is not None:
        return context.step.parents
    parents: list[ParentResult] = context.sync_client._invoke(
        Client._all_parent_results, (context.execution_id,), {}
    )
    return parents


def decode_with_parents(
    parameters: Parameters, envelope: Envelope, parents: Sequence[ParentResult]
) -> dict[str, Any]:
    """Return the function's arguments. A parent that did not succeed gives None.

    Raises `InvalidArguments`, or `NonRetryable` if such a None is what the task does not accept.
    """
    args = dict(envelope.args)
    try:
        selected = select(args.pop(INPUTS), parents)
    except ValueError as error:
        raise InvalidArguments(f"{envelope.task}: {error}") from None
    used: list[ParentResult] = []
    for name, chosen in selected.items():
        args[name] = [each.result for each in chosen] if isinstance(chosen, list) else chosen.result
        used += chosen if isinstance(chosen, list) else [chosen]
    try:
        return parameters.decode(args, envelope.types)
    except InvalidArguments as error:
        if missing := next((each for each in used if each.state != "succeeded"), None):
            raise NonRetryable(
                f"step {missing.step!r} is {missing.state}, so its output is None ({error}); "
                "allow None in the annotation"
            ) from None
        raise
