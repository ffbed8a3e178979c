"""Prefetch against a real node in virtual time: fast for short jobs, fair and safe for the rest."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, suppress

import pytest

from timeball.client import Client, Hold, NewJob, RateLimit, Retry, Worker
from timeball.client.messages import Beat
from timeball.client.testing import VirtualCluster

ONCE = Retry(max_attempts=1)


@pytest.fixture
async def cluster():
    async with VirtualCluster() as cluster:
        yield cluster


class Sleeper:
    """A handler that sleeps for its payload in milliseconds, and records when it started."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.starts = []

    async def __call__(self, context):
        self.starts.append((context.execution_id, self.cluster.now_ms))
        await asyncio.sleep(context.payload / 1_000)

    @property
    def ids(self):
        return [execution_id for execution_id, _ in self.starts]


async def submit(client, count, length_ms, **options):
    created = await client.create_many([NewJob(payload=length_ms, **options)] * count)
    return [job.execution_id for job in created]


async def warm_up(cluster, client):
    """Let the workers see a stream of 1 ms jobs."""
    for _ in range(30):
        await submit(client, 20, 1)
        await cluster.advance(milliseconds=2)
    await cluster.run_due()


async def kill(running):
    """Kill a worker without notifying the cluster."""
    running.cancel()
    with suppress(asyncio.CancelledError):
        await running


async def test_long_jobs_after_short_ones_are_spread_over_all_workers_in_one_round(cluster):
    client, handler = cluster.client(), Sleeper(cluster)
    async with AsyncExitStack() as stack:
        workers = [Worker(cluster.client(), "default", handler) for _ in range(4)]
        for worker in workers:
            await stack.enter_async_context(worker)
        await warm_up(cluster, client)
        ids = await submit(client, 40, 1_000)
        took = await cluster.run_due()
    assert took.total_seconds() < 1.15
    assert sum(worker.counts["released"] for worker in workers) > 0, "some were prefetched"
    assert {(await client.execution(one)).attempts_used for one in ids} == {1}


@pytest.mark.parametrize(("prefetch", "beyond"), [(None, True), (0, False)])
async def test_short_jobs_are_prefetched_unless_that_is_turned_off(cluster, prefetch, beyond):
    client = cluster.client()
    async with Worker(client, "default", Sleeper(cluster), prefetch=prefetch):
        await warm_up(cluster, client)
        await submit(client, 200, 1_000)
        await cluster.advance(milliseconds=1)
        assert ((await client.queue("default")).leased > 10) is beyond
        await cluster.advance(milliseconds=50)
        assert (await client.queue("default")).leased == 10


async def test_a_worker_that_has_been_idle_claims_only_for_its_slots(cluster):
    client = cluster.client()
    async with Worker(client, "default", Sleeper(cluster)) as worker:
        await warm_up(cluster, client)
        await cluster.advance(seconds=6)
        await submit(client, 200, 1_000)
        await cluster.run_due()
    assert worker.counts == {"claimed": 800, "completed": 800}


async def test_a_queue_with_limits_is_not_prefetched_so_no_token_is_wasted(cluster):
    client, handler = cluster.client(), Sleeper(cluster)
    await client.update_queue("default", rate_limit=RateLimit(executions=650, per_ms=86_400_000))
    async with Worker(client, "default", handler) as worker:
        await warm_up(cluster, client)
        await submit(client, 50, 1_000)
        await cluster.advance(seconds=6)
    assert worker.counts == {"claimed": 650, "completed": 650}


async def test_an_explicit_prefetch_is_kept_until_another_worker_is_idle(cluster):
    client, first, second = cluster.client(), Sleeper(cluster), Sleeper(cluster)
    await submit(client, 4, 5_000)
    async with Worker(client, "default", first, concurrency=1, prefetch=3) as hoarder:
        await cluster.advance(milliseconds=100)
        assert hoarder.counts == {"claimed": 4}
        async with Worker(cluster.client(), "default", second, concurrency=1, prefetch=1):
            await cluster.advance(milliseconds=50)
            assert len(second.starts) == 1
            released = hoarder.counts["released"]
            await cluster.advance(seconds=4)
            assert hoarder.counts["released"] == released, "busy workers pass nothing around"
            await cluster.run_due()
    assert len(set(first.ids + second.ids)) == len(first.ids + second.ids) == 4


@pytest.mark.parametrize(("prefetch", "killed_after_ms"), [(None, 5), (30, 5), (30, 8_000)])
async def test_the_unstarted_jobs_of_a_killed_worker_all_run(cluster, prefetch, killed_after_ms):
    client, first, second = cluster.client(), Sleeper(cluster), Sleeper(cluster)
    running = asyncio.create_task(Worker(client, "default", first, prefetch=prefetch).run())
    await warm_up(cluster, client)
    ids = await submit(client, 30, 20_000, retry=ONCE)
    await cluster.advance(milliseconds=killed_after_ms)
    assert (await client.queue("default")).leased == 30
    await kill(running)
    async with Worker(client, "default", second):
        await cluster.run_until_idle()
    started = set(first.ids) & set(ids)
    assert len(started) == 10
    assert sorted(second.ids) == sorted(set(ids) - started)
    states = {one: (await client.execution(one)).state for one in ids}
    assert states == {one: "dead" if one in started else "succeeded" for one in ids}


@pytest.mark.parametrize("max_attempts", [1, 3])
async def test_a_job_that_kills_its_workers_runs_max_attempts_times_and_dies(cluster, max_attempts):
    client, handler = cluster.client(), Sleeper(cluster)
    [poison] = await submit(client, 1, 60_000, retry=Retry(max_attempts=max_attempts))
    for _ in range(max_attempts + 1):
        running = asyncio.create_task(Worker(client, "default", handler).run())
        await cluster.advance(milliseconds=1)
        await kill(running)
        await cluster.advance(seconds=60)
    assert handler.ids == [poison] * max_attempts
    assert (await client.execution(poison)).reason == "attempts_exhausted:lease_expired"


async def test_a_last_attempt_whose_reservation_expired_cannot_start_or_gain_attempts(cluster):
    client = cluster.client()
    [job] = await submit(client, 1, 1, retry=ONCE)
    claimed = await client.claim(worker="w", lease_ms=1_000, prefetch=True)
    assert (claimed.reserved, claimed.may_prefetch) == (True, True)
    hold = Hold(job, claimed.executions[0].token)
    await client.heartbeat([Beat(job, hold.token, buffered=True)])
    await cluster.advance(seconds=2)
    assert [report.verdict for report in await client.start([hold])] == ["stale"]
    assert [report.verdict for report in await client.release([hold])] == ["duplicate"]
    view = await client.execution(job)
    assert (view.state, view.attempts_used) == ("scheduled", 0)


async def test_time_in_the_buffer_does_not_count_against_the_timeout(cluster):
    client = cluster.client()
    ids = await submit(client, 12, 900, timeout_ms=1_000)
    async with Worker(client, "default", Sleeper(cluster), concurrency=1, prefetch=11):
        await cluster.run_until_idle()
    views = [await client.execution(one) for one in ids]
    assert [[attempt.outcome for attempt in view.attempts] for view in views] == [
        ["succeeded"]
    ] * 12


@pytest.mark.parametrize("timeout_ms", [5, 1_000])
async def test_the_timeout_still_ends_a_prefetched_attempt_long_before_its_lease(
    cluster, timeout_ms
):
    client = cluster.client()
    async with Worker(client, "default", Sleeper(cluster)):
        await warm_up(cluster, client)
        [job] = await submit(client, 1, 60_000, timeout_ms=timeout_ms)
        await cluster.advance(milliseconds=timeout_ms + 50)
        assert (await client.execution(job)).attempts[0].outcome == "timed_out"


async def test_released_jobs_keep_their_order_and_priority_overtakes_the_buffer(cluster):
    client, handler = cluster.client(), Sleeper(cluster)
    async with Worker(client, "default", handler, concurrency=1) as worker:
        await warm_up(cluster, client)
        handler.starts.clear()
        ids = await submit(client, 30, 200, partition_key="k")
        await cluster.advance(milliseconds=50)
        [urgent] = await submit(client, 1, 1, priority=9)
        await cluster.run_due()
    assert worker.counts["released"] > 0
    assert handler.ids == [ids[0], urgent, *ids[1:]]


async def test_a_busy_worker_keeps_several_claims_open_and_an_idle_one_only_one(cluster):
    client = cluster.client()
    async with Worker(client, "default", Sleeper(cluster)):
        await warm_up(cluster, client)
        assert (await client.queue("default")).waiting_claims > 4
        await cluster.advance(seconds=11)
        assert (await client.queue("default")).waiting_claims == 1


def test_a_cluster_without_reservations_is_never_asked_for_more_than_the_free_slots(kit):
    async def scenario():
        held, peak = Counter(), []

        async def handler(context):
            held["now"] -= 1

        async def grant_all(seen):
            count = seen.body["max_executions"]
            held["now"] += count
            held["total"] += count
            peak.append(held["now"])
            return await kit.granted(*[kit.delivery(held["total"] - n) for n in range(count)])(seen)

        async with kit.peers(1) as [peer], Client(peer.url) as client:
            peer.then("/v1/claims", *[grant_all] * 40)
            async with Worker(client, "default", handler):
                await peer.until(lambda: len(peak) == 40)
        assert max(peak) == 10

    kit.run(scenario())
