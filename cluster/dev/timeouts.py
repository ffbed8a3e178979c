"""Time limits whose error says what was awaited. That of `asyncio.timeout` has no message."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager


class WaitTimedOut(TimeoutError):
    """Something did not happen in time."""

    awaited = ""


@asynccontextmanager
async def waiting_for(what: str | Callable[[], str], timeout_s: float) -> AsyncIterator[None]:
    """Limit a block's duration. Raises `WaitTimedOut`; a function `what` is called only then."""
    limit = asyncio.timeout(timeout_s)
    try:
        async with limit:
            yield
    except TimeoutError as error:
        if str(error):  # an inner limit has said what it was for
            raise
        which = f"timed out after {timeout_s:g} s" if limit.expired() else "a request timed out"
        awaited = what if isinstance(what, str) else what()
        timed_out = WaitTimedOut(f"{which} waiting for {awaited}")
        timed_out.awaited = awaited
        raise timed_out from error


async def in_time[T](what: str, awaitable: Awaitable[T], timeout_s: float) -> T:
    """Await a result. Raises `WaitTimedOut`, naming `what`, after `timeout_s`."""
    async with waiting_for(what, timeout_s):
        return await awaitable
