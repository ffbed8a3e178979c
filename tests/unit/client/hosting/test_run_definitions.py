"""The record of a schedule's run has the definition that it ran with, whatever is edited later."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest
from msgspec.structs import replace

from timeball import App, Ending, Every, Retry
from timeball.client import Worker, messages
from timeball.client.testing import VirtualCluster
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.operations import Lead

START = datetime(2026, 1, 1, tzinfo=UTC)
MINUTE, DAY = timedelta(minutes=1), timedelta(days=1)
DAILY = Every(DAY, immediately=True)
BASIC = ({"plan": "basic"}, "bill", "default", 2, ["old"])
billed: list[str] = []
failures: list[Exception] = []


def release(name="bill", **options):
    async def bill(plan: str) -> None:
        await asyncio.sleep(60)
        if failures:
            raise failures.pop()
        billed.append(plan)

    return App("shop").task(name=name, retry=Retry(max_attempts=1), **options)(bill)


bill = release(priority=2, tags=["old"])


@pytest.fixture(params=["memory", "archive"])
async def cluster(request):
    billed.clear()
    failures.clear()
    async with VirtualCluster(start=START) as started:
        group = started._node.group
        if request.param == "archive":
            settings = replace(group.state.settings, keep_finished=0, keep_dead=0)
            await group.commit.propose(Lead("a", settings))
        yield started
        (twin := StateMachine()).load(group.state.dump())
        assert (twin.digest(), twin.memory.used) == (group.state.digest(), group.state.memory.used)


async def edit():
    await bill.with_options(priority=8, tags=["new"]).aput_schedule("ann", DAILY, "pro")


async def work(cluster, length, task=bill):
    async with Worker(cluster.client(), tasks=[task]):
        await cluster.advance(length)


async def ended(cluster, *query, **filters):
    found = cluster.client().search_executions(*query, state="finished", **filters)
    return [
        (x.payload["args"], x.task, x.queue, x.priority, [t for t in x.tags if ":" not in t])
        async for x in found
    ]


async def only_ended_id(cluster):
    (found,) = [x async for x in cluster.client().search_executions(state="finished")]
    return found.execution_id


@pytest.mark.parametrize("when", ["during the run", "after the run", "before a retry"])
async def test_history_has_what_the_run_got_and_finds_it_by_that(cluster, when):
    client = cluster.client()
    put = await bill.aput_schedule("ann", DAILY, "basic")
    if when == "before a retry":
        failures.append(OSError("the card was declined"))
    async with Worker(cluster.client(), tasks=[bill]):
        await cluster.advance(seconds=30 if when == "during the run" else 90)
        await edit()
        if when == "before a retry":
            assert await ended(cluster) == [BASIC]
            await client.retry_execution(await only_ended_id(cluster))
        await cluster.advance(minutes=5)
    assert billed == ["basic"]
    for filters in ({}, {"args": {"plan": "basic"}}, {"tag": "old"}, {"text": "old"}):
        assert await ended(cluster, **filters) == [BASIC]
    for filters in ({"args": {"plan": "pro"}}, {"tag": "new"}, {"text": "new"}):
        assert await ended(cluster, **filters) == []
    listed = [x.state async for x in client.executions(job=put.job_id, tag="old")]
    assert listed == ["succeeded"]

    await client.erase_jobs(args={"plan": "basic"})
    assert await ended(cluster) == []
    await work(cluster, DAY)
    assert await ended(cluster) == [({"plan": "pro"}, "bill", "default", 8, ["new"])]


async def test_deploy_leaves_the_task_and_the_queue_of_earlier_runs(cluster):
    client = cluster.client()
    put = await bill.aput_schedule("ann", DAILY, "basic")
    failures.append(OSError("the card was declined"))
    await work(cluster, 5 * MINUTE)
    charge = release("charge", aliases=["bill"], queue="billing", priority=8)
    await work(cluster, MINUTE, charge)
    assert (await client.job(put.job_id)).queue == "billing"
    run_id = await only_ended_id(cluster)
    view = await client.execution(run_id)
    assert (view.task, view.queue) == ("bill", "default")
    assert await ended(cluster, queue="default", task="bill") == [BASIC]
    assert await ended(cluster, queue="billing") == await ended(cluster, task="charge") == []

    await client.retry_execution(run_id)
    await work(cluster, 5 * MINUTE, charge)
    assert billed == ["basic"]
    assert await ended(cluster) == [({"plan": "basic"}, "bill", "billing", 2, ["old"])]


async def test_archive_keeps_no_arguments_in_the_record_of_another_run(cluster):
    """An erase removes whole records, so it would leave such a copy behind."""
    await bill.aput_schedule("ann", DAILY, "basic")
    async with Worker(cluster.client(), tasks=[bill]):
        await cluster.advance(seconds=30)
        await edit()
        await cluster.advance(minutes=5)
    job_id, nominal_ms = map(int, (await only_ended_id(cluster)).split("-"))
    await bill.adelete_schedule("ann")
    archive = cluster._node.group.services.archive
    run = await archive.execution(job_id, nominal_ms)
    assert b"pro" not in run.execution.job.payload
    assert (await archive.job(job_id)).recurrence.begun == {}


async def test_reaction_and_notification_describe_the_run_that_has_died(cluster):
    app, client, endings = App("shop"), cluster.client(), []
    # A reaction finds the process's latest task of a name, and other tests have it as an alias.
    bill = release(priority=2, tags=["old"])

    @app.task(name="ended")
    async def on_end(ending: Ending) -> None:
        endings.append((ending.task, ending.args["plan"]))

    @app.task(name="charge", on_end=on_end)
    async def charge(plan: str) -> None: ...

    options = {"on_end": on_end, "retry": Retry(max_attempts=1), "schedule": DAILY}
    await client.put_job("ann", payload=bill.envelope("basic"), tags=["old"], **options)
    for tag in ("old", "new"):
        condition = messages.NotificationCondition("job_died", tags=(tag,))
        job = messages.NotificationJob(queue=tag, task="notify")
        await client.put_notification_rule(tag, condition, job)
    (run,) = (await client.claim(worker="w")).executions
    await client.put_job("ann", payload=charge.envelope("pro"), tags=["new"], **options)
    await client.fail([messages.Failure(run.execution_id, run.token, "OSError")])
    await work(cluster, 5 * MINUTE, on_end)
    assert endings == [("bill", "basic")]
    assert [x.queue async for x in client.jobs(task="notify")] == ["old"]


async def test_edit_of_a_frequent_schedule_stores_its_former_definition_once():
    async with VirtualCluster(start=START) as cluster:
        tick = App("shop").task(name="tick")(nothing)
        await tick.aput_schedule("ann", Every(MINUTE), "a" * 5_000)
        await work(cluster, 200 * MINUTE, tick)
        state = cluster._node.group.state
        before = state.memory.used, sum(map(len, state.dump()))
        put = await tick.aput_schedule("ann", Every(MINUTE), "b" * 5_000)
        assert state.memory.used < 1.01 * before[0]
        assert sum(map(len, state.dump())) < before[1] + 10_000
        (twin := StateMachine()).load(state.dump())
        kept = twin.job(int(put.job_id)).recurrence.begun.values()
        assert (len(kept) >= 199, len(set(map(id, kept)))) == (True, 1)


async def nothing(text: str) -> None: ...
