"""Continuing an ended run as a new job, with a real node and worker in virtual time."""

import asyncio
from contextlib import asynccontextmanager
from datetime import timedelta

import pytest

from timeball.client import (
    App,
    Conflict,
    Every,
    InvalidRequest,
    NonRetryable,
    TaskFailed,
    Worker,
    current_execution,
    task,
)
from timeball.client.testing import ImmediateCluster, RecordingCluster, VirtualCluster
from timeball.cluster.state.schema import feature_levels

HOUR = timedelta(hours=1)
done: list[str] = []
keys: list[str] = []
broken: set[str] = set()


@pytest.fixture(autouse=True)
def _fresh():
    for each in (done, keys, broken):
        each.clear()


def perform(name: str) -> str:
    run = current_execution()
    done.append(name)
    keys.append(run.checkpoint_key)
    run.write("log", name)
    if name in broken:
        raise NonRetryable(name)
    return name


async def step(name):
    return await current_execution().checkpoint(name, perform, name)


@task
async def pack() -> str:
    await step("wrap")
    await current_execution().sleep("dry", timedelta(seconds=100))
    return await step("label")


@task(cleanup_timeout=HOUR)
async def order() -> str:
    run = current_execution()
    await step("charge")
    try:
        approver = await run.receive("approval", str)
    except asyncio.CancelledError:
        if run.cleaning_up:
            await step("refund")
        raise
    await asyncio.gather(run.call("pack", pack.step()), step("invoice"))
    return f"{await step('ship')} for {approver}"


@asynccontextmanager
async def ordered(*, is_approved=True):
    async with VirtualCluster(patience_s=60, temporary_store=False) as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[order, pack]):
            job = await order.submit(client)
            if is_approved:
                await job.send_message("approval", "ann")
            await asyncio.sleep(10)
            yield client, job


async def everything_of(client, job):
    listed = [each async for each in client.checkpoints(job.id)]
    return await client.execution(job.id), listed, [each async for each in job.stream("log")]


async def died(job):
    with pytest.raises(TaskFailed):
        await job.result()
    broken.clear()
    done.clear()


async def test_a_dead_run_goes_on_from_its_end_and_stays_as_it_was():
    broken.add("ship")
    async with ordered() as (client, job):
        await died(job)
        before, key = await everything_of(client, job), keys[-1]
        continued = await job.continue_from()
        assert await continued.result() == "ship for ann"
        assert (done, keys[-1]) == (["ship"], key)
        assert [each async for each in continued.stream("log")] == ["charge", "invoice", "ship"]
        assert await everything_of(client, job) == before
        origin = await anext(client.checkpoints(continued.id))
        assert (origin.name, origin.value["from"]) == ("$continued", job.id)


async def test_a_step_keeps_its_key_through_several_continuations():
    broken.add("charge")
    async with ordered() as (_, job):
        for _ in range(2):
            with pytest.raises(TaskFailed):
                await job.result()
            job = await job.continue_from()
        await died(job)
        assert keys == [keys[0]] * 3


async def test_a_succeeded_run_repeats_its_steps_from_a_checkpoint_with_new_keys():
    async with ordered() as (_, job):
        await job.result()
        done.clear()
        continued = await job.continue_from("approval")
        assert await continued.result() == "ship for ann"
        assert sorted(done) == ["invoice", "label", "ship", "wrap"]
        assert len(set(keys)) == len(keys)
        assert [each async for each in continued.stream("log")] == ["charge", "invoice", "ship"]
        done.clear()
        assert await (await job.continue_from()).result() == "ship for ann"
        assert not done


async def test_a_cancelled_run_goes_on_without_its_cleanup():
    async with ordered(is_approved=False) as (_, job):
        await job.cancel()
        await died(job)
        continued = await job.continue_from("refund")
        await asyncio.sleep(10)
        await continued.cancel()
        await asyncio.sleep(10)
        assert done == ["refund"]
        assert len(set(keys)) == len(keys)
        again = await job.continue_from("refund")
        await again.send_message("approval", "bob")
        assert await again.result() == "ship for bob"


@pytest.mark.parametrize("has_child_ended", [False, True])
async def test_the_new_job_gets_the_result_of_a_child_of_the_original(has_child_ended):
    broken.add("invoice")
    async with ordered() as (_, job):
        await died(job)
        await asyncio.sleep(200 * has_child_ended)
        assert await (await job.continue_from()).result() == "ship for ann"
        assert sorted(done) == ["invoice", "label", "ship"]


async def test_cancelling_the_new_job_leaves_the_children_of_the_original():
    broken.add("invoice")
    async with ordered() as (_, job):
        await died(job)
        continued = await job.continue_from()
        await asyncio.sleep(10)
        await continued.cancel(force=True)
        await asyncio.sleep(200)
        assert done == ["invoice", "label"]


async def test_a_child_that_has_died_resumes():
    broken.add("label")
    async with ordered() as (_, job):
        await died(job)
        continued = await job.continue_from()
        await continued.result()
        assert done == ["label", "ship"]


async def test_continuing_a_run_of_an_edited_schedule_keeps_its_arguments():
    @task
    async def report(topic: str) -> str:
        return await step(topic)

    async with VirtualCluster() as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[report]):
            hourly = await report.with_options(schedule=Every(interval_ms=3_600_000)).submit(
                client, "sales"
            )
            await asyncio.sleep(3_700)
            run_id = hourly.execution_id
            assert not (await client.continue_execution(run_id)).warnings
            await client.update_job(hourly.job_id, payload=report.envelope("costs"))
            continued = await client.continue_execution(run_id)
            assert (await client.job(continued.job_id)).payload["args"] == {"topic": "sales"}
            assert not continued.warnings


async def test_a_run_whose_arguments_were_not_kept_is_not_continued_after_an_edit(monkeypatch):
    @task
    async def report(topic: str) -> str:
        return await step(topic)

    monkeypatch.setattr(feature_levels, "KEPT_ARGUMENTS", 1_000)
    monkeypatch.setattr(feature_levels, "RUN_DEFINITIONS", 1_000)
    async with VirtualCluster() as cluster, Worker(client := cluster.client(), tasks=[report]):
        hourly = await report.with_options(schedule=Every(interval_ms=3_600_000)).submit(
            client, "sales"
        )
        await asyncio.sleep(3_700)
        await client.update_job(hourly.job_id, payload=report.envelope("costs"))
        with pytest.raises(Conflict, match="has been edited"):
            await client.continue_execution(hourly.execution_id)


async def test_a_sleep_keeps_its_end():
    async with ordered(is_approved=False) as (client, _):
        job = await pack.submit(client)
        await asyncio.sleep(80)
        await job.cancel()
        assert await (await job.continue_from()).result(wait=timedelta(seconds=30)) == "label"


async def test_an_unfinished_run_and_an_unknown_checkpoint_are_refused():
    async with ordered() as (_, job):
        with pytest.raises(Conflict, match="has not ended"):
            await job.continue_from()
        await job.pause()
        with pytest.raises(Conflict, match="is paused: resume it, or cancel it"):
            await job.continue_from()
        await job.resume()
        await job.result()
        with pytest.raises(Conflict, match="has no checkpoint 'pay'"):
            await job.continue_from("pay")


def test_plain_code_continues_a_run_in_an_inline_test():
    with ImmediateCluster():
        job = pack.enqueue()
        job.result()
        assert job.continue_from("label").result() == "label"
    assert done == ["wrap", "label", "label"]


async def test_a_continuation_stays_on_its_version_unless_another_is_named():
    def versioned(version):
        @App("shop", version=version).task(name="quote", pinned=True)
        async def quote() -> list[str]:
            def begin() -> str:
                return version

            return [await current_execution().checkpoint("begin", begin), version]

        return quote

    old, new = versioned("1"), versioned("2")
    async with VirtualCluster(temporary_store=False) as cluster:
        client = cluster.client()
        async with Worker(client, tasks=old.app):
            await (job := await old.submit(client)).result()
        async with Worker(client, tasks=new.app):
            with pytest.raises(InvalidRequest, match="APP@VERSION"):
                await job.continue_from(version="release 2")
            staying = await job.continue_from()
            assert await (await job.continue_from(version="2")).result() == ["1", "2"]
            assert await staying.state() == "scheduled"
            async with Worker(client, tasks=old.app):
                assert await staying.result() == ["1", "1"]


@task
async def sign(limit: str) -> str:
    run = current_execution()
    await step("draft")
    try:
        async with run.timeout(limit, HOUR):
            await step("remind")
            signer = await run.receive("signature", str)
    except TimeoutError:
        return await step("withdraw")
    return await step(signer)


@pytest.mark.parametrize("limit", ["signing", "a: long name " * 10])
async def test_a_run_continues_from_a_time_limit_with_a_new_one(limit):
    async with VirtualCluster(patience_s=60) as cluster, Worker(cluster.client(), tasks=[sign]):
        job = await sign.submit(cluster.client(), limit)
        assert await job.result() == "withdraw"
        continued = await job.continue_from(limit)
        await cluster.advance(minutes=59)
        await continued.send_message("signature", "ann")
        assert await continued.result() == "ann"
        assert done == ["draft", "remind", "withdraw", "remind", "ann"]

        with pytest.raises(Conflict, match="name the first checkpoint inside the block"):
            await continued.continue_from(limit)
        again = await continued.continue_from("remind", keep_messages=True)
        assert await again.result() == "ann"


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("cancelled", [1, 2])
async def test_a_batch_function_is_not_called_for_a_cancelled_continuation(is_async, cancelled):
    app, called = App("shop"), []

    def index(numbers: list[int]) -> list[Exception]:
        called.extend(numbers)
        return [NonRetryable("the index is down") for _ in numbers]

    async def index_async(numbers: list[int]) -> list[Exception]:
        return index(numbers)

    batched = app.batch(size=10, wait=timedelta(seconds=1), cleanup_timeout=HOUR)(
        index_async if is_async else index
    )
    async with VirtualCluster(patience_s=60) as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[batched]):
            jobs = [await batched.submit(client, number) for number in range(4)]
            for job in jobs:
                await died(job)
            await client.pause_queue("default")
            continued = [await job.continue_from() for job in jobs]
            for job in continued[:cancelled]:
                await job.cancel()
            called.clear()
            await client.resume_queue("default")
            await asyncio.sleep(10)
            assert sorted(called) == list(range(cancelled, 4))
            for job in continued[:cancelled]:
                view = await client.execution(job.id)
                assert (view.state, view.reason, view.warnings or None) == ("cancelled", "", None)


def test_an_inline_batch_leaves_out_a_cancelled_continuation():
    called = []

    @App("shop").batch(size=10, wait=timedelta(seconds=1), cleanup_timeout=HOUR)
    def index(numbers: list[int]) -> None:
        called.extend(numbers)

    with RecordingCluster() as cluster:
        jobs = [index.enqueue(number) for number in range(3)]
        for job in jobs:
            job.cancel()
        continued = [job.continue_from() for job in jobs]
        for job in continued[:2]:
            job.cancel()
        cluster.run_due()
        assert called == [2]
        assert [job.state() for job in continued] == ["cancelled", "cancelled", "succeeded"]
