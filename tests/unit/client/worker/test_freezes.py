"""A machine stands still, with its node, its worker and the callers that wait for them."""

import asyncio
from functools import partial

import pytest

from support.clock_nodes import Nodes
from support.raft_harness import virtual
from timeball.client import After, Client, OutcomeUnknown, Retry, Unavailable, Worker
from timeball.client.api.shared_waits import SharedWaits
from timeball.client.testing.transport import VirtualNetwork
from timeball.client.transport.http import drive
from timeball.client.transport.signals import LoopSignal

ONCE = Retry(max_attempts=1)
TWICE = Retry(max_attempts=2, backoff="list", delays_ms=(10,))
WARNING = "could not run"
LOGGERS = ("timeball.worker", "timeball.client")


class Machine(Nodes):
    """Whole nodes in virtual time. It is its clients' transport."""

    def __init__(self, names="a"):
        super().__init__(names)
        self.is_reachable = True
        self.network = VirtualNetwork(self._handle)

    async def client(self, **options) -> Client:
        await self.start()
        await self.serving()
        return Client("http://node", transport=self, **options)

    def freeze(self, seconds):
        """As under SIGSTOP, both clocks go on while nothing runs."""
        self.loop.virtual.now += seconds

    def suspend(self, seconds):
        """As when a laptop sleeps under Linux, only the wall clock goes on."""
        self.skews = {name: ms + seconds * 1_000 for name, ms in self.skews.items()}

    async def drive(self, steps):
        return await drive(steps, self.network.send)

    async def close(self):
        """There are no connections."""

    async def _handle(self, request):
        if not self.is_reachable:
            await asyncio.Future()
        await asyncio.sleep(0.002)  # so that the node's overdue timers fire first
        return await (await self.serving()).application.handle(request)


async def work_for(seconds, _context):
    """Take this much running time."""
    for _ in range(10 * seconds):
        await asyncio.sleep(0.1)
    return "done"


async def outcomes(client, job):
    return [one.outcome for one in (await client.execution(job.execution_id)).attempts]


@pytest.mark.parametrize(
    ("how", "names", "seconds"),
    [("freeze", "a", seconds) for seconds in (7, 9, 30, 45, 50, 3_600)]
    + [("freeze", "abc", 45), ("suspend", "a", 45), ("suspend", "abc", 3_600)],
)
@pytest.mark.parametrize("after_s", [0.5, 3.33, 3.336])  # the last has a heartbeat in flight
@virtual
async def test_a_job_outlasts_a_freeze_of_its_machine(how, names, seconds, after_s, caplog):
    machine = Machine(names)
    client = await machine.client()
    job = await client.create(retry=ONCE)
    async with Worker(client, "default", partial(work_for, 30)):
        waiting = asyncio.create_task(client.wait(job.execution_id, wait_ms=86_400_000))
        await asyncio.sleep(after_s)
        getattr(machine, how)(seconds)
        assert (await waiting).result == "done"
    assert [one.getMessage() for one in caplog.records if one.name in LOGGERS] == []


@pytest.mark.parametrize("options", [{}, {"timeout_ms": 2_000}, {"failover_wait_ms": 3_000}])
@pytest.mark.parametrize("is_shared", [False, True])
@virtual
async def test_a_wait_with_a_limit_outlasts_freezes(options, is_shared):
    machine = Machine()
    client = await machine.client(**options)
    if is_shared:
        shared = SharedWaits(LoopSignal, client._policy.now_ms)
        client._shared_waits = lambda: shared
    job = await client.create(schedule=After(delay_ms=91_500))
    async with Worker(client, "default", partial(work_for, 0)):
        waits = asyncio.gather(*(client.wait(job.execution_id, wait_ms=5_000) for _ in range(12)))
        for _ in range(2):
            await asyncio.sleep(0.5)
            machine.freeze(45)
        assert {view.state for view in await waits} == {"succeeded"}


@virtual
async def test_a_wait_still_ends_after_a_freeze():
    machine = Machine()
    client = await machine.client()
    job = await client.create()
    waiting = asyncio.create_task(client.wait(job.execution_id, wait_ms=10_000))
    await asyncio.sleep(1)
    machine.freeze(45)
    async with asyncio.timeout(11):
        assert (await waiting).state == "scheduled"


@virtual
async def test_a_node_that_hangs_after_a_freeze_still_gives_an_error():
    machine = Machine()
    client = await machine.client()
    machine.is_reachable = False
    reading = asyncio.create_task(client.cluster())
    await asyncio.sleep(1)
    machine.freeze(45)
    with pytest.raises(Unavailable):
        await asyncio.wait_for(reading, 29)


async def create_across_freeze(seconds):
    machine = Machine()
    client = await machine.client()
    machine.is_reachable = False
    creating = asyncio.create_task(client.create())
    await asyncio.sleep(0.001)
    machine.is_reachable = True
    machine.freeze(seconds)
    return await creating


@pytest.mark.parametrize("seconds", [30, 45])
@virtual
async def test_a_write_that_a_freeze_interrupts_is_retried(seconds):
    assert (await create_across_freeze(seconds)).job_id


@virtual
async def test_a_write_is_not_repeated_after_a_freeze_that_outlasts_its_request_id():
    with pytest.raises(OutcomeUnknown):
        await create_across_freeze(3_600)


@virtual
async def test_prefetched_jobs_use_no_attempt_in_a_freeze():
    machine = Machine()
    client = await machine.client()
    jobs = [await client.create(retry=TWICE) for _ in range(4)]
    async with Worker(client, "default", partial(work_for, 1), concurrency=1, prefetch=3):
        await asyncio.sleep(0.5)
        machine.freeze(45)
        await asyncio.sleep(6)
        views = [await client.execution(job.execution_id) for job in jobs]
    assert [(view.state, view.attempts_used) for view in views] == [("succeeded", 1)] * 4


@pytest.mark.parametrize(("freezes", "running_s"), [(1, 10), (12, 0.3)])
@virtual
async def test_the_lease_of_a_dead_worker_expires_despite_freezes(freezes, running_s):
    machine = Machine()
    client = await machine.client()
    job = await client.create(retry=ONCE)
    await client.claim(worker="dead", lease_ms=10_000)
    for _ in range(freezes):
        machine.freeze(45)
        await asyncio.sleep(running_s)
    assert await outcomes(client, job) == ["lease_expired"]


@virtual
async def test_a_freeze_does_not_extend_the_timeout_of_an_attempt():
    machine = Machine()
    client = await machine.client()
    job = await client.create(retry=ONCE, timeout_ms=20_000)
    await client.claim(worker="slow", lease_ms=60_000)
    machine.freeze(45)
    await asyncio.sleep(0.1)
    assert await outcomes(client, job) == ["timed_out"]


@pytest.mark.parametrize(("is_reachable", "within_s"), [(True, 0.1), (False, 3.4)])
@virtual
async def test_a_worker_that_was_frozen_alone_stops_its_job(is_reachable, within_s, caplog):
    machine = Machine()
    client = await machine.client()
    stopped = asyncio.Event()

    async def work(_context):
        try:
            await asyncio.Future()
        finally:
            stopped.set()

    await client.create(retry=ONCE)
    async with Worker(client, "default", work):
        await asyncio.sleep(1)
        # This node takes no notice, like one that has run meanwhile.
        machine.nodes["a"].group.dispatcher.scheduler.leases._max_gap_ms = 60_000
        machine.freeze(45)
        machine.is_reachable = is_reachable
        await asyncio.wait_for(stopped.wait(), within_s)
        machine.is_reachable = True
    assert WARNING in caplog.text


@virtual
async def test_a_worker_that_is_cut_off_stops_its_job_although_freezes_recur():
    """A task's C code may hold the GIL again and again, so that no heartbeat gets through."""
    machine = Machine()
    client = await machine.client()
    stopped = asyncio.Event()

    async def work(_context):
        try:
            await asyncio.Future()
        finally:
            stopped.set()

    await client.create(retry=ONCE)
    async with Worker(client, "default", work):
        await asyncio.sleep(1)
        machine.is_reachable = False
        for _ in range(3):
            machine.freeze(6)
            await asyncio.sleep(0.1)
        machine.is_reachable = True
        has_stopped = stopped.is_set()
    assert has_stopped
