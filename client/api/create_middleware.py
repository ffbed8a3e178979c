"""The middleware around creates, which `timeball.client.middleware` describes and exports."""

from collections.abc import Awaitable, Callable, Sequence

from timeball.client.errors import TimeballError
from timeball.client.messages import JobCreated, NewJob

Create = Callable[[NewJob], Awaitable[JobCreated]]
CreateMiddleware = Callable[[NewJob, Create], Awaitable[JobCreated]]
"""Wraps `Client.create`, and therefore `Task.submit`."""

CreateMany = Callable[[Sequence[NewJob]], Awaitable[list[JobCreated]]]
CreateManyMiddleware = Callable[[Sequence[NewJob], CreateMany], Awaitable[list[JobCreated]]]


def for_create_many(
    middleware: CreateMiddleware,
) -> Callable[[CreateManyMiddleware], CreateManyMiddleware]:
    """Return a decorator that registers the batch form of `middleware`, for `create_many`.

    Without one, `create_many` and `Task.submit_many` send a request for each job.
    """

    def register(function: CreateManyMiddleware) -> CreateManyMiddleware:
        # As an attribute, the batch form comes with its middleware, so a client needs only one
        # list.
        vars(middleware)["around_create_many"] = function
        return function

    return register


async def create_through(
    middleware: Sequence[CreateMiddleware], send: CreateMany, jobs: Sequence[NewJob]
) -> list[JobCreated]:
    """Send jobs through the batch forms of the middleware, or one by one if any has none."""
    forms = [one.around_create_many for one in middleware if hasattr(one, "around_create_many")]
    if len(forms) == len(middleware):
        return await chain(forms, send)(jobs)

    async def send_one(job: NewJob) -> JobCreated:
        # In a batch of one, a refused job is a result, as in any other batch.
        return (await send([job]))[0]

    create = chain(middleware, send_one)
    results: list[JobCreated] = []
    for job in jobs:
        try:
            results.append(await create(job))
        except TimeballError as error:
            # A caller that repeats the whole list would create those twice.
            error.add_note(f"The first {len(results)} jobs were already submitted.")
            raise
    return results


def chain[Given, Made](
    middleware: Sequence[Callable[[Given, Callable[[Given], Awaitable[Made]]], Awaitable[Made]]],
    last: Callable[[Given], Awaitable[Made]],
) -> Callable[[Given], Awaitable[Made]]:
    """Compose middleware around `last` into one function; the first is the outermost."""
    for one in reversed(middleware):
        # A closure in this loop would see only the last values of its variables.
        last = _before(one, last)
    return last


def _before[Given, Made](
    one: Callable[[Given, Callable[[Given], Awaitable[Made]]], Awaitable[Made]],
    following: Callable[[Given], Awaitable[Made]],
) -> Callable[[Given], Awaitable[Made]]:
    async def call(given: Given) -> Made:
        return await one(given, following)

    return call
