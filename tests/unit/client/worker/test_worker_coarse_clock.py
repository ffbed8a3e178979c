"""A worker whose monotonic clock ticks every 15.6 ms, in virtual time."""

import asyncio
from datetime import timedelta

import pytest

from support.due_times import TICK_S, declare_coarse_clock
from support.virtual_latency import lease_ahead
from timeball._system.clocks import monotonic_lag_s
from timeball.client import At, NewJob, Worker
from timeball.client.api.base import Environment
from timeball.client.testing import VirtualCluster
from timeball.client.worker import session, upcoming

WAIT_MS = 120


async def start(run):
    return 0


async def sleep(run):
    await run.sleep("pause", timedelta(milliseconds=WAIT_MS))
    return WAIT_MS


async def time_limit(run):
    with pytest.raises(TimeoutError):
        async with run.timeout("limit", timedelta(milliseconds=WAIT_MS)):
            await asyncio.Event().wait()
    return WAIT_MS


async def lags_ms_of(wait, count):
    lags_ms = []

    async def handler(run):
        due_ms = run.payload + await wait(run)
        lags_ms.append(cluster.now_ms - due_ms)

    async with (
        VirtualCluster() as cluster,
        Worker(cluster.client(), "default", handler, concurrency=100),
    ):
        times_ms = range(cluster.now_ms + 100, cluster.now_ms + 100 + count)
        await cluster.client().create_many([NewJob(payload=x, schedule=At(x)) for x in times_ms])
        await cluster.advance(seconds=1)
    assert len(lags_ms) == count
    return lags_ms


@pytest.mark.parametrize(("wait", "count"), [(start, 300), (sleep, 16), (time_limit, 16)])
async def test_no_wait_ends_early_on_a_coarse_clock(monkeypatch, wait, count):
    def coarse_clock_of(loop):
        return lambda: loop.time() // TICK_S * TICK_S

    lease_ahead(monkeypatch)
    declare_coarse_clock(monkeypatch)
    monkeypatch.setattr(Environment, "clock_lag_s", monotonic_lag_s())
    monkeypatch.setattr(session, "clock_of", coarse_clock_of)
    monkeypatch.setattr(upcoming, "clock_of", coarse_clock_of)
    # Like asyncio on such a clock, fire each timer up to one tick early.
    loop = asyncio.get_running_loop()
    call_later = loop.call_later
    monkeypatch.setattr(
        loop,
        "call_later",
        lambda s, *args, **kwargs: call_later(s - TICK_S if s > 0.1 else s, *args, **kwargs),
    )
    assert min(await lags_ms_of(wait, count)) >= 0


async def test_virtual_time_stays_exact_on_a_system_with_a_coarse_clock(monkeypatch):
    declare_coarse_clock(monkeypatch)
    assert await lags_ms_of(sleep, 1) == [0]
