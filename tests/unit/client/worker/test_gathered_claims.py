"""A worker gathers its claims in a flow of ordinary jobs, and other work does not wait for that."""

import asyncio
from collections import defaultdict
from contextlib import asynccontextmanager, suppress
from statistics import mean

import pytest

from support.virtual_latency import Distant, lease_ahead
from timeball.client import (
    App,
    At,
    ChildFailed,
    NewJob,
    NonRetryable,
    Worker,
    Workflow,
    current_execution,
)
from timeball.client.testing import VirtualCluster
from timeball.client.worker.gathering import MAX_DELAY_S, Gathering

ONE_WAY_MS = 3
PROMPT_MS = 3 * ONE_WAY_MS
"""The most lag without gathering: a response has just left, and the next claim gets the job."""
GATHERED_MS = PROMPT_MS + round(1_000 * MAX_DELAY_S)
PHASES = range(0, 18, 4)
"""Offsets in milliseconds, which together meet every part of a cycle of claims."""
SETTLE_MS = 300
"""After this long, a worker has learnt that its handlers are short, and gathers."""


class Shop:
    """Tasks that record how late they start, and a worker at a distance that runs them."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.client = cluster.client()
        self.worker_client = Distant(cluster, ONE_WAY_MS)
        self.lags = defaultdict(list)
        self.app = App("shop")

        @self.app.task(name="note")
        async def note(kind: str, ms: int = 0, fails: bool = False) -> None:
            self.record(kind)
            await sleep_ms(ms)
            if fails:
                raise NonRetryable(kind)

        self.note = note

    def record(self, kind):
        self.lags[kind].append(self.cluster.now_ms - current_execution().delivery.due_ms)

    def worker(self, *tasks, **options):
        return Worker(self.worker_client, tasks=[*self.app.tasks.values(), *tasks], **options)

    @asynccontextmanager
    async def flow(self):
        """Enqueue two jobs every 4 ms. The block begins when the worker has settled."""

        async def enqueue():
            while True:
                await self.note.submit_many(self.client, [("flow",)] * 2)
                await sleep_ms(4)

        caller = asyncio.create_task(enqueue())
        try:
            await sleep_ms(SETTLE_MS)
            yield
        finally:
            caller.cancel()
            await asyncio.wait([caller])

    async def in_each_phase(self, submit, takes_ms=0):
        """Call `submit` at different times of the cycle, each time while the worker gathers."""
        for phase_ms in PHASES:
            await sleep_ms(phase_ms)
            assert max(self.lags["flow"][-10:]) > PROMPT_MS, "it gathers"
            await submit()
            await sleep_ms(takes_ms + SETTLE_MS)


async def sleep_ms(ms):
    await asyncio.sleep(ms / 1_000)


@pytest.fixture
async def shop(monkeypatch):
    lease_ahead(monkeypatch)
    async with VirtualCluster() as cluster:
        yield Shop(cluster)


async def test_flow_of_jobs_takes_few_claims_and_each_job_waits_briefly(shop):
    async with shop.worker(), shop.flow():
        await sleep_ms(100)
    assert mean(shop.worker_client.granted[-10:]) > 8
    assert PROMPT_MS < max(shop.lags["flow"]) <= GATHERED_MS


async def test_each_queue_of_a_worker_gathers_for_itself(shop):
    other = shop.note.with_options(queue="other")
    async with shop.worker(other), shop.flow():
        await shop.in_each_phase(lambda: other.submit_many(shop.client, [("other",)] * 2))
    assert set(shop.lags["other"]) == {ONE_WAY_MS}


@pytest.mark.parametrize("options", [{"prefetch": 20}, {"prefetch": 0}, {"concurrency": 1}])
async def test_worker_with_a_fixed_prefetch_or_a_single_slot_does_not_gather(shop, options):
    async with shop.worker(**options), shop.flow():
        await sleep_ms(200)
    assert mean(shop.worker_client.granted[-10:]) <= 4


async def test_worker_does_not_gather_with_a_server_that_never_allows_it(shop):
    shop.worker_client.has_older_server = True
    async with shop.worker(), shop.flow():
        await sleep_ms(200)
    assert max(shop.lags["flow"]) <= PROMPT_MS


async def test_lone_jobs_do_not_wait(shop):
    async with shop.worker():
        async with shop.flow():
            pass
        await sleep_ms(GATHERED_MS)
        for _ in range(30):
            await sleep_ms(10)
            await shop.note.submit(shop.client, "lone")
        await sleep_ms(50)
    assert shop.lags["lone"][1:] == [ONE_WAY_MS] * 29


async def test_jobs_do_not_wait_if_too_few_would_be_gathered(shop):
    """That is the pace of three callers that wait for their results."""
    async with shop.worker():
        for _ in range(40):
            await shop.note.submit_many(shop.client, [("awaited",)] * 3)
            await sleep_ms(4 * ONE_WAY_MS)
    assert max(shop.lags["awaited"][10:]) == ONE_WAY_MS


async def test_job_after_an_occasional_burst_does_not_wait(shop):
    async with shop.worker():
        for _ in range(20):
            await shop.note.submit_many(shop.client, [("burst",)] * 3)
            await sleep_ms(8)
            await shop.note.submit(shop.client, "lone")
            await sleep_ms(60)
    assert max(shop.lags["lone"][1:]) == ONE_WAY_MS


@pytest.mark.slow
@pytest.mark.parametrize("limited", [False, True])
async def test_backlog_drains_as_fast_as_without_gathering(shop, limited):
    """Under the limit, each response has few jobs, and each completion admits another.

    The times vary by a cycle of claims or two. Virtual time begins at the machine's uptime, so
    rounding decides the order of timers that are due together.
    """
    note = shop.note
    if limited:
        note = note.with_options(limits=[shop.app.limit("api", max_concurrency=3)])
    count = 30 if limited else 1_500

    async def drain_ms(kind):
        async with shop.flow():
            await note.submit_many(shop.client, [(kind,)] * count)
            await sleep_ms(400)
        assert len(shop.lags[kind]) == count
        return max(shop.lags[kind])

    async with shop.worker():
        took_ms = await drain_ms("with")
        shop.worker_client.has_older_server = True
        assert took_ms <= await drain_ms("without") + 2 * GATHERED_MS


@pytest.mark.parametrize(("size", "delay_s"), [(5, 0), (6, MAX_DELAY_S)])
async def test_claim_after_a_full_response_is_not_delayed(shop, size, delay_s):
    gathering = Gathering()
    for _ in range(30):
        await shop.client.create_many([NewJob()] * 5)
        claimed = await shop.client.claim(
            worker="w", max_executions=size, prefetch=True, ahead=True
        )
        latest_s = gathering.delay_after("default", claimed, size, commit_s=0.01)
        await sleep_ms(5)
    assert latest_s == delay_s


async def test_leader_allows_gathering_only_while_little_is_waiting(shop):
    async def claim():
        options = {"max_executions": 5, "prefetch": True, "ahead": True}
        return await shop.client.claim(worker="w", **options)

    await shop.client.create_many([NewJob()] * 40)
    assert [(await claim()).may_gather for _ in range(2)] == [False, True]
    assert not (await shop.client.claim(worker="w", prefetch=True)).may_gather
    await shop.client.create_many([NewJob(queue="other", schedule=At(shop.cluster.now_ms + 50))])
    assert (await claim()).may_gather
    await shop.client.update_queue("default", max_concurrency=1_000)
    assert not (await claim()).may_gather


async def test_leader_does_not_search_a_large_burst_of_another_queue(shop):
    soon = NewJob(queue="other", schedule=At(shop.cluster.now_ms + 50))
    await shop.client.create_many([soon] * 1_000 + [NewJob()])
    assert not (await shop.client.claim(worker="w", prefetch=True, ahead=True)).may_gather


async def test_scheduled_job_in_a_flow_does_not_wait(shop):
    async def schedule():
        later = shop.note.with_options(schedule=At(shop.cluster.now_ms + 150))
        await later.submit(shop.client, "scheduled")

    async with shop.worker(), shop.flow():
        await shop.in_each_phase(schedule, takes_ms=150)
    assert shop.lags["scheduled"] == [ONE_WAY_MS] * len(PHASES)


async def test_scheduled_jobs_that_share_their_due_times_do_not_wait(shop):
    async with shop.worker():
        for delay_ms in range(100, 1_000, 30):
            later = shop.note.with_options(schedule=At(shop.cluster.now_ms + delay_ms))
            await later.submit_many(shop.client, [("scheduled",)] * 3)
        await sleep_ms(1_100)
    assert shop.lags["scheduled"] == [ONE_WAY_MS] * 90


@pytest.mark.slow
@pytest.mark.parametrize("first_queue", ["default", "other"])
@pytest.mark.parametrize("first_ms", [0, 200])
async def test_next_step_of_a_workflow_in_a_flow_does_not_wait(shop, first_queue, first_ms):
    first = shop.note.with_options(queue=first_queue)

    async def submit():
        await Workflow(shop.note.step("next").after(first.step("first", first_ms))).submit(
            shop.client
        )

    async with shop.worker(shop.note.with_options(queue="other")), shop.flow():
        await shop.in_each_phase(submit, takes_ms=first_ms)
    assert len(shop.lags["next"]) == len(PHASES)
    assert max(shop.lags["next"]) <= PROMPT_MS


async def test_follow_up_in_a_flow_does_not_wait(shop):
    @shop.app.task(name="first")
    async def first(ms: int) -> None:
        await sleep_ms(ms)
        current_execution().follow_up(shop.note.step("next"))

    lengths = iter(PHASES)
    async with shop.worker(), shop.flow():
        await shop.in_each_phase(lambda: first.submit(shop.client, next(lengths)))
    assert len(shop.lags["next"]) == len(PHASES)
    assert max(shop.lags["next"]) <= PROMPT_MS


@pytest.mark.slow
@pytest.mark.parametrize("child_fails", [False, True])
async def test_child_and_its_parent_in_a_flow_do_not_wait(shop, child_fails):
    @shop.app.task(name="parent")
    async def parent(child_ms: int) -> None:
        if current_execution().delivery.durable is not None:
            shop.record("resumed")
        with suppress(ChildFailed):
            await current_execution().call("child", shop.note.step("child", child_ms, child_fails))

    lengths = iter(PHASES)
    async with shop.worker(), shop.flow():
        await shop.in_each_phase(lambda: parent.submit(shop.client, SETTLE_MS + next(lengths)), 350)
    assert len(shop.lags["child"]) == len(shop.lags["resumed"]) == len(PHASES)
    assert max(shop.lags["child"] + shop.lags["resumed"]) <= PROMPT_MS


async def test_child_of_a_parent_that_goes_on_working_does_not_wait(shop):
    @shop.app.task(name="parent")
    async def parent(ms: int) -> None:
        run = current_execution()
        await run.checkpoint("prepare", sleep_ms, ms)
        child = run.call("child", shop.note.step("child"))
        await asyncio.gather(child, run.checkpoint("work", sleep_ms, 20))

    lengths = iter(PHASES)
    async with shop.worker(), shop.flow():
        await shop.in_each_phase(lambda: parent.submit(shop.client, next(lengths)))
    assert len(shop.lags["child"]) == len(PHASES)
    assert max(shop.lags["child"]) <= PROMPT_MS


@pytest.mark.parametrize("phase_ms", PHASES)
async def test_stop_does_not_wait_for_the_next_claim_and_leaves_no_lease(shop, phase_ms):
    async with shop.worker() as worker, shop.flow():
        await sleep_ms(phase_ms)
        began_ms = shop.cluster.now_ms
        await worker.stop()
        took_ms = shop.cluster.now_ms - began_ms
        assert (await shop.client.queue("default")).leased == 0
    assert took_ms <= 3 * 2 * ONE_WAY_MS  # a report in flight, the last one, and the sign-off


async def test_paused_queue_stops_a_flow_and_loses_no_job(shop):
    async with shop.worker():
        async with shop.flow():
            await shop.client.pause_queue("default")
            await sleep_ms(PROMPT_MS)
            started = len(shop.lags["flow"])
            await sleep_ms(100)
            assert len(shop.lags["flow"]) == started
        await shop.client.resume_queue("default")
        await shop.cluster.run_until_idle()
    assert len(shop.lags["flow"]) > started + 50
