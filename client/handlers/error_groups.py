"""Looks into exception groups, so that an error means the same inside a `TaskGroup`."""

import asyncio

from timeball.client.durable.base.suspension import Snooze
from timeball.client.handlers.context import ExecutionCancelled


def leaves(error: BaseException) -> list[BaseException]:
    """Return the members of a group at any depth, or else the error itself."""
    if isinstance(error, BaseExceptionGroup):
        return [leaf for member in error.exceptions for leaf in leaves(member)]
    return [error]


def is_only(error: BaseException, *kinds: type[BaseException]) -> bool:
    """Return whether an error is of these kinds, or is a group of only such errors."""
    return all(isinstance(leaf, kinds) for leaf in leaves(error))


def is_cancellation(error: BaseException) -> bool:
    """Return whether a handler that raises this has only obeyed a request to stop."""
    return is_only(error, ExecutionCancelled, asyncio.CancelledError)


def unwrap_snooze(error: BaseException) -> BaseException:
    """Return the first `Snooze` in a group, or else the error itself."""
    return next((leaf for leaf in leaves(error) if isinstance(leaf, Snooze)), error)


def with_causes(error: BaseException) -> list[BaseException | None]:
    """List the `leaves`, and the errors that each was raised from."""
    return [x for leaf in leaves(error) for x in (leaf, leaf.__cause__, leaf.__context__)]
