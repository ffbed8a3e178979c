"""A declared schedule whose task gets another queue: a move, or a second region."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from support.sim.checks.sizes import check_sizes
from timeball.client import App, Cron, Every, Worker, current_execution
from timeball.client.cli.declarations import Deploy
from timeball.client.testing import VirtualCluster
from timeball.client.worker.hosting.discovery import Discovered
from timeball.cluster.state.machine import StateMachine

START, HOUR = datetime(2030, 1, 1, tzinfo=UTC), timedelta(hours=1)
HOURLY = Every(HOUR, immediately=True, max_runs=4)


class Shop:
    """Releases of one task. `ran` has each run's queue, hour and previous success."""

    def __init__(self, cluster):
        self.cluster, self.api, self.ran, self.takes_s = cluster, cluster.client(), [], 0

    def release(self, queue, schedule=HOURLY, label=None, app_queue="default"):
        async def bill():
            run = current_execution()
            await asyncio.sleep(self.takes_s)
            times = run.scheduled_at, run.previous_success_at
            self.ran.append((run.queue, *(at and round((at - START) / HOUR, 1) for at in times)))

        options = {} if label else {"schedule": schedule}
        task = App("shop", queue=app_queue).task(name="bill", queue=queue, **options)(bill)
        if label:
            task.declare_schedule(label, schedule)
        return task

    async def work(self, task, hours):
        async with Worker(self.api, tasks=[task]):
            await self.cluster.advance(hours * HOUR)

    async def prune(self, task, *queues):
        results = await Deploy(Discovered([task]), prune=True, queues=queues).send(self.api)
        return [one.status for one in results if not one.name.startswith("task ")]

    async def as_regions(self, one, other):
        """Let both run until each has its own schedule."""
        async with Worker(self.api, tasks=[one]):
            await asyncio.sleep(5)
            await self.work(other, 0.2)

    async def schedules(self):
        return {one.job.queue: one async for one in self.api.schedules()}


@pytest.fixture
async def shop():
    async with VirtualCluster(start=START) as cluster:
        yield Shop(cluster)
        check_sizes(state := cluster._node.group.state)
        (twin := StateMachine()).load(state.dump())
        assert twin.queues == state.queues


@pytest.mark.parametrize("label", [None, "eu", "ann@example.com"])
@pytest.mark.parametrize("idle_hours", [0, 1])
@pytest.mark.parametrize("prunes", [False, True])
async def test_move_keeps_the_anchor_count_success_and_waiting_run(shop, label, idle_hours, prunes):
    old, new = (shop.release(queue, label=label) for queue in ("a", "b"))
    await shop.work(old, 1.5)
    await shop.cluster.advance(idle_hours * HOUR)
    if prunes:
        assert await shop.prune(new) == ["created", "removed"]
        assert await shop.prune(new) == ["unchanged"]
    await shop.work(new, 5)
    assert shop.ran == [("a", 0, None), ("a", 1, 0), ("b", 2, 1), ("b", 3, 2)]


async def test_prune_merges_the_schedules_that_a_very_slow_deploy_has_left(shop, caplog):
    old, new = (shop.release(queue, Every(HOUR, max_runs=3)) for queue in ("a", "b"))
    await shop.work(old, 1.2)
    await shop.as_regions(old, new)
    await shop.work(new, 0.1)
    assert "--prune --queue a`" in caplog.text
    assert await shop.prune(new, "a") == ["changed", "removed"]
    await shop.work(new, 5)
    assert shop.ran == [("a", 1, None), ("b", 2, 1), ("b", 3, 2)]


@pytest.mark.parametrize("way", ["worker", "prune", "merge"])
async def test_pause_and_skips_move_too(shop, way):
    old, new = (shop.release(queue, Every(HOUR)) for queue in ("a", "b"))
    await shop.work(old, 0.3)
    job = (await shop.schedules())["a"].job_id
    for _ in range(2):
        await shop.api.skip_next(job)
    await shop.api.pause_job(job, until=START + 1.5 * HOUR)
    await (shop.as_regions(old, new) if way == "merge" else shop.work(old, 0.2))
    await (shop.work(new, 0.001) if way == "worker" else shop.prune(new, "a"))
    assert (await shop.schedules())["b"].state == "paused"
    await shop.work(new, 3)
    assert shop.ran == [("b", 3, None)]


async def test_running_run_finishes_and_a_rollback_moves_the_schedule_back(shop):
    old, new = shop.release("a"), shop.release("b")
    shop.takes_s = 20
    async with Worker(shop.api, tasks=[old]):
        await asyncio.sleep(5)
        await shop.prune(new)
        await asyncio.sleep(20)
    await shop.work(new, 1.5)
    assert await shop.prune(old) == ["created", "removed"]
    await shop.work(old, 5)
    assert [run[:2] for run in shop.ran] == [("a", 0), ("b", 1), ("a", 2), ("a", 3)]


async def test_old_worker_that_lingers_does_not_bring_a_moved_schedule_back(shop):
    old, new = shop.release("a"), shop.release("b")
    async with Worker(shop.api, tasks=[old]):
        await asyncio.sleep(5)
        await shop.prune(new, "a")
        await shop.work(new, 0.1)
        assert list(await shop.schedules()) == ["b"]


@pytest.mark.parametrize(("schedule", "more"), [(HOURLY, 0), (Every(2 * HOUR, max_runs=2), 2)])
async def test_schedule_that_has_ended_stays_ended_unless_its_times_change(shop, schedule, more):
    await shop.work(shop.release("a"), 5)
    await shop.prune(new := shop.release("b", schedule))
    await shop.work(new, 5)
    assert [run[0] for run in shop.ran] == ["a"] * 4 + ["b"] * more


async def test_runs_of_a_second_schedule_count_beside_those_of_a_paused_first(shop):
    old, new = (shop.release(queue, Every(HOUR, max_runs=3)) for queue in ("a", "b"))
    await shop.work(old, 1.5)
    await shop.api.pause_job((await shop.schedules())["a"].job_id)
    await shop.as_regions(old, new)
    await shop.work(new, 1)
    await shop.prune(new, "a")
    await shop.api.resume_job((await shop.schedules())["b"].job_id)
    await shop.work(new, 5)
    assert [run[:2] for run in shop.ran] == [("a", 1), ("b", 2.7), ("b", 3)]


async def test_app_with_another_default_queue_moves_only_on_request(shop):
    await shop.work(shop.release("a"), 0.5)
    region = shop.release("b", Every(HOUR), app_queue="b")
    assert await shop.prune(region) == ["created"]
    assert await shop.prune(region, "a") == ["changed", "removed"]


async def test_regions_that_both_run_keep_their_schedules_through_a_prune(shop):
    one, other = shop.release("a"), shop.release("b")
    async with Worker(shop.api, tasks=[one]):
        await asyncio.sleep(5)
        await shop.work(other, 0.2)
        assert await shop.prune(other) == ["unchanged"]
        assert list(await shop.schedules()) == ["a", "b"]


@pytest.mark.parametrize("hours", [0.5, 2])
async def test_interval_from_the_last_end_goes_on_whatever_jitter_the_new_job_gets(shop, hours):
    schedule = Every(HOUR, after_end=True, jitter=HOUR / 4)
    await shop.work(shop.release("a", schedule), hours)
    for queue in "bcde":
        task = shop.release(queue, schedule)
        assert await shop.prune(task) == ["created", "removed"]
        await shop.work(task, 1.5)
        assert [one[0] for one in shop.ran[-1:]] == [queue]


@pytest.mark.parametrize(
    ("schedule", "hours", "times"),
    [
        (Every(HOUR), 0.3, [1, 2]),
        (Every(HOUR, overlap="buffer_all"), 1.3, [1, 2, 3]),
        (Every(HOUR, after_end=True), 0.3, [1, 2]),
        (Cron("0 * * * *"), 1.3, [1, 2, 3]),
    ],
)
async def test_run_that_came_due_between_a_deploy_and_its_prune_happens_once(
    shop, schedule, hours, times
):
    old, new = (shop.release(queue, schedule) for queue in "ab")
    await shop.work(old, 0.9)
    await shop.work(new, hours)
    await shop.prune(new, "a")
    await shop.work(new, 1.1)
    assert [run[1] for run in shop.ran] == times


@pytest.mark.parametrize(
    "end", [{"max_runs": 1}, *({"until": START + x * HOUR} for x in (1.1, 1.5))]
)
@pytest.mark.parametrize("workers_first", [False, True])
async def test_last_run_that_waits_in_the_old_queue_happens_once(shop, end, workers_first):
    old, new = (shop.release(queue, Cron("0 * * * *", **end)) for queue in "ab")
    await shop.work(old, 0.9)
    await (shop.work(new, 0.3) if workers_first else shop.cluster.advance(0.3 * HOUR))
    await shop.prune(new, *["a"] * workers_first)
    await shop.work(new, 2)
    await shop.work(old, 0.1)
    assert shop.ran == [("b", 1, None)]


async def test_moved_run_that_jitter_delays_survives_a_short_pause(shop):
    schedule = Cron("0 * * * *", jitter=HOUR / 2)
    old, new = (shop.release(queue, schedule) for queue in "ab")
    await shop.work(old, 1.001)
    await shop.prune(new)
    await shop.api.pause_job(job := (await shop.schedules())["b"].job_id)
    await shop.api.resume_job(job)
    await shop.work(new, 0.6)
    assert shop.ran == [("b", 1, None)]


@pytest.mark.parametrize("has", ["pause", "message"])
async def test_waiting_run_keeps_its_pause_or_its_message_in_the_old_queue(shop, has):
    old, new = (shop.release(queue, Cron("0 * * * *")) for queue in "ab")
    await shop.work(old, 0.9)
    await shop.cluster.advance(0.2 * HOUR)
    run = f"{(await shop.schedules())['a'].job_id}-{int((START + HOUR).timestamp()) * 1_000}"
    await (shop.api.pause_execution(run) if has == "pause" else shop.api.send_message(run, "go"))
    await shop.prune(new)
    await shop.work(new, 0.1)
    assert shop.ran == []
    await shop.api.resume_execution(run)
    await shop.work(old, 0.1)
    assert shop.ran == [("a", 1, None)]


@pytest.mark.parametrize(("named", "other"), [("us", "eu"), ("eu", "us")])
async def test_prune_moves_the_schedule_of_the_named_queue_and_keeps_the_other(shop, named, other):
    await shop.as_regions(*(shop.release(queue, Every(HOUR)) for queue in ("eu", "us")))
    await shop.api.pause_job((await shop.schedules())[named].job_id)
    for _ in range(2):
        await shop.prune(shop.release("asia", Every(HOUR)), named)
        states = {queue: one.state for queue, one in (await shop.schedules()).items()}
        assert states == {"asia": "paused", other: "active"}


async def test_old_workers_never_become_a_region_after_a_prune_has_moved_their_schedule(shop):
    old, new = (shop.release(queue, Every(HOUR)) for queue in ("a", "b"))
    await shop.work(old, 1.5)
    await shop.prune(new, "a")
    async with Worker(shop.api, tasks=[old]):
        await shop.work(new, 1)
    await shop.prune(new)
    assert [run[:2] for run in shop.ran] == [("a", 1), ("b", 2)]
    assert list(await shop.schedules()) == ["b"]
