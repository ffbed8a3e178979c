"""Time limits from asyncio and anyio, bare and wrapped. Each raises TimeoutError."""

import asyncio
import contextlib
from datetime import timedelta

import anyio

from timeball.client import current_execution


@contextlib.asynccontextmanager
async def _wrapped_timeout(seconds):
    async with asyncio.timeout(seconds):
        yield


@contextlib.contextmanager
def _wrapped_scope(seconds):
    with anyio.fail_after(seconds):
        yield


async def timeout(seconds, body):
    async with asyncio.timeout(seconds):
        await body()


async def wrapped_timeout(seconds, body):
    async with _wrapped_timeout(seconds):
        await body()


async def wait_for(seconds, body):
    await asyncio.wait_for(body(), seconds)


async def move_on_after(seconds, body):
    with anyio.move_on_after(seconds) as scope:
        await body()
    if scope.cancelled_caught:
        raise TimeoutError


async def wrapped_fail_after(seconds, body):
    with _wrapped_scope(seconds):
        await body()


async def stored_limit(seconds, body):
    """Timeball's own, which is not among `LIMITS`."""
    async with current_execution().timeout("limit", timedelta(seconds=seconds)):
        await body()


LIMITS = [timeout, wrapped_timeout, wait_for, move_on_after, wrapped_fail_after]


async def expires(limit, seconds, body):
    """Run `body()` within one of `LIMITS`."""
    try:
        await limit(seconds, body)
    except TimeoutError:
        return True
    return False
