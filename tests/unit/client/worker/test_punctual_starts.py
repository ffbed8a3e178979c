"""A worker starts a job that was delivered ahead in its millisecond, and never before it."""

import asyncio
import math
import os
import time
from collections import Counter
from contextlib import AsyncExitStack, closing
from random import Random
from statistics import median

import pytest
from msgspec.structs import replace

from support.clock_nodes import HOUR_MS, Nodes
from support.raft_harness import virtual
from timeball._system import clocks
from timeball.client import At, Client, NewJob, Worker
from timeball.client.api.base import Environment
from timeball.client.messages import Claimed, Delivery
from timeball.client.testing.transport import VirtualNetwork
from timeball.client.transport.http import drive
from timeball.client.worker.lease import Lease
from timeball.client.worker.upcoming import TICK_MS, Upcoming


class Site(Nodes):
    """Three whole nodes in virtual time. It is its workers' transport, and their handler."""

    def __init__(self, **skews):
        super().__init__(**skews)
        self.worker_skew_ms = 0
        self.lags_us = {}
        """How late each job has started, by the time of the leader that delivered it."""
        self.delivered_ahead = Counter()
        self._network = VirtualNetwork(self._handle)
        self._delays = Random(1)
        self._senders = {}
        self._offsets_ms = {}

    def client(self):
        site = self

        class Recording(Client):
            async def claim(self, **options):
                claimed = await super().claim(**options)
                name, offset_ms = site._senders[asyncio.current_task()]
                site._offsets_ms |= {one.token: offset_ms for one in claimed.executions}
                site.delivered_ahead[name, offset_ms] += bool(claimed.now_ms)
                return claimed

        surroundings = Environment(lambda: self.true_ms() + self.worker_skew_ms)
        return Recording("http://node", transport=self, surroundings=surroundings, rng=Random(2))

    async def drive(self, steps):
        return await drive(steps, self._network.send)

    async def close(self):
        """There are no connections."""

    async def _handle(self, request):
        await asyncio.sleep(self._delays.uniform(0, 0.001))
        leader = await self.serving()
        response = await leader.application.handle(request)
        offset_ms = leader.group.services.now_ms() - self.true_ms()
        self._senders[asyncio.current_task()] = leader.me.name, offset_ms
        await asyncio.sleep(self._delays.uniform(0, 0.000_1))
        return response

    async def record(self, run):
        now_us = self.true_us() + 1_000 * self._offsets_ms[run.delivery.token]
        self.lags_us[run.delivery.execution_id] = now_us - 1_000 * run.delivery.due_ms

    async def stream(self, seconds, every_ms):
        first_ms = self.true_ms() + 500
        jobs = [NewJob(schedule=At(first_ms + x)) for x in range(0, int(seconds * 1_000), every_ms)]
        await self.client().create_many(jobs)
        await asyncio.sleep(0.8)
        return len(jobs)


@virtual
async def test_jobs_start_in_the_millisecond_in_which_they_are_due():
    site = await Site().start()
    async with Worker(site.client(), "default", site.record):
        count = await site.stream(0.6, every_ms=2)
        await asyncio.sleep(1)
    lags_us = list(site.lags_us.values())[count // 2 :]
    assert len(site.lags_us) == count
    assert max(lags_us) < 200, "only the response's way of up to 100 µs delays them"


@pytest.mark.parametrize("skews", [(0, -1, 1), (0, -2, -1), (200, 0, -200)], ids=str)
@virtual
async def test_no_job_starts_early_through_failovers_and_steps_of_the_clocks(skews):
    site = await Site(**dict(zip("abc", skews, strict=True))).start()
    async with AsyncExitStack() as stack:
        for _ in range(2):
            worker = Worker(site.client(), "default", site.record, lease_ms=3_000)
            await stack.enter_async_context(worker)
        count = await site.stream(8, every_ms=7)
        for worker_step_ms in (HOUR_MS, -2 * HOUR_MS, 1):
            name = (await site.serving()).me.name
            site.worker_skew_ms += worker_step_ms
            # The leader follows the small steps. It ignores the last, until it is replaced.
            for step_ms in (-1, 2, -30, 30, 300, HOUR_MS):
                site.skews[name] += step_ms
                await asyncio.sleep(0.2)
            site.kill(name)
            site.skews[name] -= HOUR_MS + 300
            await site.serving()
            await site.start(name)
            await asyncio.sleep(0.5)
        await asyncio.sleep(10)
    assert len(site.lags_us) == count
    assert min(site.lags_us.values()) >= -2, "the clocks are read in whole microseconds"
    clocks_used = +site.delivered_ahead
    assert len({name for name, _ in clocks_used}) > 1
    assert len(clocks_used) >= 8


def deliver(upcoming, per_ms, milliseconds):
    """Deliver jobs that are due from 1 ms on, and return when the response has arrived."""
    times_ms = [2 + number // per_ms for number in range(per_ms * milliseconds)]
    delivery = Delivery("1-1", "1", "default", 1, 1, 1, 0, 0, 10_000, 0, "", None)
    leases = [Lease(replace(delivery, due_ms=x), "default", 0, 0, False) for x in times_ms]
    arrived_s = upcoming.now_s()
    assert upcoming.delay_until_due(leases, Claimed("", [], now_ms=1), arrived_s) == []
    return arrived_s


@pytest.mark.parametrize(("per_ms", "wake_ups"), [(1, 300), (6, 300), (10, 100), (50, 100)])
@virtual
async def test_wake_ups_are_gathered_only_at_a_high_rate(per_ms, wake_ups):
    times_s = set()
    upcoming = Upcoming(lambda *_: times_s.add(upcoming.now_s()), is_real_time=False)
    arrived_s = deliver(upcoming, per_ms, 300)
    await asyncio.sleep(1)
    assert wake_ups <= len(times_s) <= wake_ups + 3
    assert math.floor((max(times_s) - arrived_s) * 1_000) <= 300 + TICK_MS


async def lags_s_in_real_time():
    lags_s = []
    done = asyncio.Event()

    def start(leases, _claimed):
        lags_s.append(time.monotonic() - arrived_s - (leases[0].delivery.due_ms - 1) / 1_000)
        if len(lags_s) == 20:
            done.set()

    with closing(Upcoming(start, is_real_time=True)) as upcoming:
        arrived_s = deliver(upcoming, 1, 20)
        await done.wait()
    return lags_s


@pytest.mark.skipif(not clocks.HAS_TIMERFD, reason="needs timerfd")
async def test_timerfd_starts_jobs_before_the_loops_timer_and_is_closed(monkeypatch):
    loop = asyncio.get_running_loop()
    call_later = loop.call_later
    monkeypatch.setattr(loop, "call_later", lambda s, *args: call_later(s and s + 30, *args))
    descriptors = set(os.listdir("/proc/self/fd"))
    assert min(lags_s := await lags_s_in_real_time()) >= -2e-6
    assert median(lags_s) < 30
    assert set(os.listdir("/proc/self/fd")) <= descriptors


async def test_jobs_start_without_a_free_file_descriptor(monkeypatch):
    def refuse():
        raise OSError(24, "Too many open files")

    monkeypatch.setattr(clocks, "_open_timerfd", refuse)
    assert min(await lags_s_in_real_time()) >= -2e-6
