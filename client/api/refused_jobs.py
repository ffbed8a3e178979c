"""Turns the refusals among the results of a batch into an error, and back."""

from collections.abc import Awaitable
from typing import Any

from msgspec.structs import replace

from timeball.client.errors import TimeballError, from_problem
from timeball.client.messages import JobCreated, Problem


def raise_if_refused(results: Any, cause: Problem | None = None) -> None:
    """Raise what a single create would raise for `cause`, or else for the first refused job."""
    if not isinstance(results, list):
        return  # a test double's result
    problems = [each.problem for each in results if isinstance(each, JobCreated) and each.problem]
    if not problems:
        return
    cause = cause or problems[0]
    existing = len(results) - len(problems)
    detail = (
        f"{cause.detail or cause.title}. {existing:,} of the {len(results):,} jobs exist; in this "
        'error\'s `jobs`, the others have the status "refused"'
    )
    error = from_problem(replace(cause, detail=detail))
    error.jobs = results
    raise error


async def with_refusals(creating: Awaitable[list[JobCreated]]) -> list[JobCreated]:
    """Return the results of a `create_many`, also if some of its jobs are refused."""
    try:
        return await creating
    except TimeballError as error:
        if not error.jobs:
            raise
        return list(error.jobs)
