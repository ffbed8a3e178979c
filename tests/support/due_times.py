"""Measures by how many milliseconds each kind of wait in a real worker ends after its due time."""

import asyncio
import time
from datetime import timedelta
from types import SimpleNamespace

import pytest

from timeball.client import At, NewJob, Worker

TICK_S = 1 / 64
WAIT_MS = 125
"""A whole number of Windows' ticks, so that no rounding hides an early end."""
WAIT = timedelta(milliseconds=WAIT_MS)


def declare_coarse_clock(monkeypatch):
    monkeypatch.setattr(time, "get_clock_info", lambda _: SimpleNamespace(resolution=TICK_S))


async def starts(client):
    async def lag_ms(run):
        return time.time_ns() // 1_000_000 - run.delivery.due_ms

    return await _run_jobs(client, "starts", lag_ms, count=900, every_ms=5)


async def sleeps(client):
    first_calls_s = {}  # a sleep that suspends is called again

    async def lag_ms(run):
        began_s = first_calls_s.setdefault(run.execution_id, time.perf_counter())
        await run.sleep("pause", WAIT)
        return 1_000 * (time.perf_counter() - began_s) - WAIT_MS

    return await _run_jobs(client, "sleeps", lag_ms, count=30, every_ms=23)


async def time_limits(client):
    async def lag_ms(run):
        began_s = time.perf_counter()
        with pytest.raises(TimeoutError):
            async with run.timeout("limit", WAIT):
                await asyncio.Event().wait()
        return 1_000 * (time.perf_counter() - began_s) - WAIT_MS

    return await _run_jobs(client, "time-limits", lag_ms, count=30, every_ms=23)


MEASURES = (starts, sleeps, time_limits)


async def _run_jobs(client, queue, lag_ms, count, every_ms):
    lags_ms = asyncio.Queue()

    async def handler(run):
        lags_ms.put_nowait(await lag_ms(run))

    async with client, Worker(client, queue, handler, concurrency=100):
        await client.cluster()  # a directory's node has to start
        first_ms = time.time_ns() // 1_000_000 + 1_000
        await client.create_many(
            [NewJob(queue=queue, schedule=At(first_ms + n * every_ms)) for n in range(count)]
        )
        return [await lags_ms.get() for _ in range(count)]
