"""The only node is stopped and started again while a worker runs a job, in virtual time."""

import asyncio
import errno

import pytest

from support.clock_nodes import HOUR_MS, Nodes
from support.raft_harness import virtual
from timeball.client import Client, Retry, Worker
from timeball.client.messages import Hold
from timeball.client.testing.transport import DirectTransport, VirtualNetwork
from timeball.client.worker.session import UNLIMITED_MS


class Site:
    """One node, and workers that each have a network of their own. A job takes a minute."""

    def __init__(self):
        self.nodes = Nodes("a")
        self.is_up = False
        self.networks, self.cut_off, self.workers = {}, set(), []
        self.events = []
        """What the handlers have done, with the time in seconds."""
        self.client = self._client("test")

    async def __aenter__(self):
        await self.start()
        return self

    async def __aexit__(self, *_):
        for worker in self.workers:
            await worker.stop(0)

    def now_s(self):
        return self.nodes.loop.time()

    def _client(self, name):
        async def handle(request):
            return await self.nodes.nodes["a"].application.handle(request)

        network = self.networks[name] = VirtualNetwork(handle)
        self._connect()
        return Client("http://a", transport=DirectTransport(network))

    def _connect(self):
        for name, network in self.networks.items():
            network.mend() if self.is_up and name not in self.cut_off else network.cut()

    def cut(self, name):
        """To the node, the worker is dead from now on."""
        self.cut_off.add(name)
        self.networks[name].cut()

    def add_worker(self, name):
        async def handler(_context):
            self.events.append((name, "began", self.now_s()))
            try:
                await asyncio.sleep(60)
            finally:
                self.events.append((name, "ended", self.now_s()))

        self.workers.append(Worker(self._client(name), "q", handler, name=name))
        self.workers[-1].start()

    async def run_job(self, attempts=1, **options):
        retry = Retry(max_attempts=attempts, backoff="list", delays_ms=(1,))
        self.job = await self.client.create(queue="q", retry=retry, **options)
        self.add_worker("first")
        await self.nodes.wait(lambda: self.events)

    async def outcomes(self):
        view = await self.client.wait(self.job.execution_id, wait_ms=300_000)
        return [attempt.outcome for attempt in view.attempts]

    async def start(self):
        await self.nodes.start()
        await self.nodes.serving()
        self.is_up = True
        self._connect()

    async def stop(self):
        await self.nodes.nodes["a"]._leave()
        self._went_down()

    def kill(self):
        self.nodes.kill("a", power_lost=True)
        self._went_down()

    def _went_down(self):
        self.is_up = False
        self._connect()

    async def restart(self, down_s):
        await self.stop()
        await asyncio.sleep(down_s)
        await self.start()


@pytest.mark.parametrize(
    ("running_s", "down_s", "options"),
    [(0, 12, {}), (3, 15, {}), (5, 15, {"timeout_ms": 70_000})],
)
@virtual
async def test_a_short_restart_interrupts_no_job(running_s, down_s, options):
    async with Site() as site:
        await site.run_job(**options)
        await asyncio.sleep(running_s)
        await site.restart(down_s)
        assert await site.outcomes() == ["succeeded"]
        (_, _, began_s), (_, _, ended_s) = site.events
        assert ended_s - began_s == pytest.approx(60, abs=0.1)


@virtual
async def test_a_longer_outage_interrupts_the_job_and_uses_its_attempt():
    async with Site() as site:
        await site.run_job(attempts=2)
        await site.restart(30)
        assert await site.outcomes() == ["lease_expired", "succeeded"]


@virtual
async def test_a_stopping_node_starts_no_job():
    async with Site() as site:
        await site.run_job()
        site.add_worker("idle")
        await asyncio.sleep(0.5)
        stopping = asyncio.create_task(site.stop())
        await asyncio.sleep(0.1)
        await site.client.create(queue="q")
        await stopping
        assert len(site.events) == 1


async def restart_at_once(site):
    await site.stop()
    site.cut("first")
    await site.start()


async def restart_twice(site):
    await restart_at_once(site)
    await site.restart(0)


async def lose_power_while_stopping(site):
    await site.client.create(queue="unserved")
    await site.client.claim(worker="dead", queue="unserved")  # the node waits for its heartbeat
    stopping = asyncio.create_task(site.stop())
    await asyncio.sleep(3.8)
    stopping.cancel()
    site.kill()
    site.cut("first")
    await site.start()


async def lose_a_response_after_the_restart(site):
    await restart_at_once(site)
    view = await site.client.execution(site.job.execution_id)
    await site.client.heartbeat([Hold(view.execution_id, view.attempts[0].token)])


async def damage_the_file(site):
    await site.stop()
    site.cut("first")
    disk = site.nodes["a"].disk
    [path] = [path for path in disk.files if path.name == "lease-extension"]
    disk.open(path).truncate(3)
    await site.start()


async def restart_with_a_disk_that_refuses_the_file(site):
    site.nodes["a"].disk.fail["sync lease-extension"] = OSError(errno.ENOSPC, "full")
    await restart_at_once(site)


@pytest.mark.parametrize(
    "restart",
    [
        restart_at_once,
        restart_twice,
        lose_power_while_stopping,
        lose_a_response_after_the_restart,
        damage_the_file,
        restart_with_a_disk_that_refuses_the_file,
    ],
)
@virtual
async def test_a_worker_that_is_cut_off_after_a_restart_stops_before_another_begins(restart):
    async with Site() as site:
        await site.run_job(attempts=2)
        await restart(site)
        site.add_worker("second")
        assert await site.outcomes() == ["lease_expired", "succeeded"]
        assert [event[:2] for event in site.events[1:3]] == [
            ("first", "ended"),
            ("second", "began"),
        ]


@pytest.mark.parametrize(
    ("dies", "down_s", "clock_step_ms", "within_s"),
    [("before", 0, 0, 10), ("during", 12, 0, 10), ("during", 0, -HOUR_MS, 25)],
)
@virtual
async def test_a_dead_workers_lease_expires_as_usual(dies, down_s, clock_step_ms, within_s):
    async with Site() as site:
        await site.run_job()
        if dies == "before":
            site.cut("first")
        await site.stop()
        site.cut("first")
        await asyncio.sleep(down_s)
        site.nodes.set_all(clock_step_ms)
        await site.start()
        back_s = site.now_s()
        assert await site.outcomes() == ["lease_expired"]
        assert site.now_s() - back_s < within_s + 0.1


@pytest.mark.parametrize("left_s", [7, 29])
@pytest.mark.parametrize("worker_later_s", [-2, 0, 0.5])
@virtual
async def test_the_node_waits_for_a_worker_that_stops_with_it(left_s, worker_later_s):
    async with Site() as site:
        await site.run_job()

        async def stop_worker():
            await asyncio.sleep(60 - left_s)
            await site.workers[0].stop(grace_ms=30_000)

        stopping = asyncio.create_task(stop_worker())
        await asyncio.sleep(60 - left_s - worker_later_s)
        await site.stop()
        await stopping
        assert site.now_s() < site.events[0][2] + 61
        await site.start()
        assert await site.outcomes() == ["succeeded"]


@pytest.mark.parametrize(("grace_ms", "within_s"), [(None, 5), (UNLIMITED_MS, 5), (600_000, 37)])
@virtual
async def test_the_node_does_not_wait_for_a_worker_that_outlasts_its_restart(grace_ms, within_s):
    async with Site() as site:
        await site.run_job()
        if grace_ms:
            site.workers[0]._session.request_stop(grace_ms)
        began_s = site.now_s()
        await site.stop()
        assert site.now_s() - began_s < within_s
        await asyncio.sleep(15)
        await site.start()
        assert await site.outcomes() == ["succeeded"]
