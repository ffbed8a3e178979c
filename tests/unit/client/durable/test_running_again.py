"""A retry or a continuation takes each step once, or is refused before anything runs."""

import asyncio
from contextlib import asynccontextmanager
from datetime import timedelta

import pytest

from timeball.client import (
    Conflict,
    InvalidRequest,
    NonRetryable,
    Worker,
    Workflow,
    current_execution,
    task,
)
from timeball.client.testing import VirtualCluster

HOUR = timedelta(hours=1)
done: list[str] = []
broken: set[str] = set()


def perform(name: str) -> str:
    if name in broken:
        raise NonRetryable(name)
    done.append(name)
    return f"{name} {done.count(name)}"


async def step(name: str) -> str:
    return await current_execution().checkpoint(name, perform, name)


@task(cleanup_timeout=HOUR)
async def order(undo: str = "") -> None:
    run = current_execution()
    await step("charge")
    try:
        await run.sleep("wait", HOUR)
    finally:
        if undo and run.cleaning_up:
            await step(undo)
    await step("ship")


@task
async def parent(undo: str = "") -> None:
    await current_execution().call("order", order.step(undo))
    await step("thank")


@task
async def grandparent(undo: str = "") -> None:
    run = current_execution()
    await asyncio.gather(run.call("parent", parent.step(undo)), step("check"))


@task
async def article() -> str:
    draft = await step("write")
    approver = await current_execution().receive("approval", str)
    await step("publish")
    return f"{draft} approved by {approver}"


@asynccontextmanager
async def started(work, *args, breaks=()):
    done.clear()
    broken.clear()
    broken.update(breaks)
    async with VirtualCluster(temporary_store=False) as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[order, parent, grandparent, article]):
            job = await work.submit(client, *args)
            await asyncio.sleep(10)
            yield cluster, client, job


async def finish(cluster):
    await cluster.advance(hours=2)
    broken.clear()


async def child_of(client, job) -> str:
    return (await anext(client.checkpoints(job.id))).child_id


async def test_a_continued_dead_letter_is_not_retried_in_any_way():
    async with started(order, breaks=["ship"]) as (cluster, client, job):
        await finish(cluster)
        await (await job.continue_from()).result()
        with pytest.raises(Conflict, match="another job has continued it"):
            await client.retry_execution(job.id)
        [result] = await client.replay([job.id], from_checkpoint="charge")
        assert "purge it" in result.refusal
        assert (await client.replay_matching(queue="default")) == 0
        await finish(cluster)
        assert done == ["charge", "ship"]
        assert (await client.purge([job.id]))[0].status == "purged"


async def test_a_plain_cancelled_run_is_continued_once():
    async with started(order) as (cluster, _, job):
        await job.cancel()
        await asyncio.sleep(10)
        outcomes = await asyncio.gather(
            *(job.continue_from() for _ in range(3)), return_exceptions=True
        )
        assert sum(isinstance(one, Conflict) for one in outcomes) == 2
        with pytest.raises(Conflict, match="has already continued this run"):
            await job.continue_from("wait")
        await finish(cluster)
        with pytest.raises(Conflict, match="has already continued this run"):
            await job.continue_from()
        assert done == ["charge", "ship"]
        await (await job.continue_from("charge")).result()
        assert done == ["charge", "ship"] * 2


@pytest.mark.parametrize(
    ("undo", "named", "steps"),
    [("refund", "charge", ["charge", "ship"]), ("unlock", "unlock", ["ship"])],
)
async def test_after_a_cleanup_the_operator_says_what_it_has_undone(undo, named, steps):
    async with started(order, undo) as (cluster, _, job):
        await job.cancel()
        await asyncio.sleep(10)
        for checkpoint in (None, "wait"):
            with pytest.raises(Conflict, match=rf"has cleaned up \('{undo}'\)"):
                await job.continue_from(checkpoint)
        await job.continue_from(named)
        await finish(cluster)
        assert done == ["charge", undo, *steps]


@pytest.mark.parametrize("how", ["cancel parent", "cancel child", "retry", "child dies"])
async def test_a_child_that_has_charged_resumes(how):
    async with started(parent, breaks=["ship"]) as (cluster, client, job):
        child = await child_of(client, job)
        if how != "child dies":
            await client.cancel(job.id if how == "cancel parent" else child)
        await finish(cluster)
        with pytest.raises(Conflict, match="retry or continue that job"):
            await client.continue_execution(child)
        await (client.retry_execution(job.id) if how == "retry" else job.continue_from())
        await finish(cluster)
        assert done == ["charge", "ship", "thank"]


async def test_a_child_that_has_cleaned_up_is_created_again_only_on_request():
    async with started(parent, "refund") as (cluster, _, job):
        await job.cancel()
        await asyncio.sleep(10)
        with pytest.raises(Conflict, match="continue from the checkpoint 'order'"):
            await job.continue_from()
        await job.continue_from("order")
        await finish(cluster)
        assert done == ["charge", "refund", "charge", "ship", "thank"]


@pytest.mark.parametrize("how", ["replay", "continue"])
@pytest.mark.parametrize(
    ("checkpoint", "choice", "result"),
    [
        ("write", {"drop_messages": True}, "write 2 approved by Bob"),
        ("write", {"keep_messages": True}, "write 2 approved by Ann"),
        ("approval", {}, "write 1 approved by Ann"),
        ("approval", {"drop_messages": True}, "write 1 approved by Bob"),
    ],
)
async def test_an_old_approval_answers_a_new_draft_only_by_choice(how, checkpoint, choice, result):
    async with started(article, breaks=["publish"]) as (cluster, client, job):
        await job.send_message("approval", "Ann")
        await finish(cluster)

        async def run_again(name, **options):
            if how == "continue":
                return await job.continue_from(name, **options)
            await client.replay([job.id], from_checkpoint=name, **options)
            return job

        with pytest.raises(Conflict, match=r"'approval' after the step 'write'.*--keep-messages"):
            await run_again("write")
        with pytest.raises(InvalidRequest, match="not allowed together"):
            await run_again("write", drop_messages=True, keep_messages=True)
        assert (await job.state(), done) == ("dead", ["write"])
        again = await run_again(checkpoint, **choice)
        await asyncio.sleep(10)
        if "Bob" in result:
            await again.send_message("approval", "Bob")
        assert await again.result() == result


async def test_a_cancelled_step_resumes_when_its_workflow_is_retried():
    async with started(article) as (cluster, client, _):
        done.clear()
        flow = await Workflow(order.step()).submit(client)
        await asyncio.sleep(10)
        await flow.cancel()
        await asyncio.sleep(10)
        await flow.retry()
        await finish(cluster)
        assert done == ["charge", "ship"]


@pytest.mark.parametrize(
    ("undo", "steps"),
    [("", ["charge"]), ("refund", ["charge", "refund", "charge"])],
    ids=["resumed", "replaced after a clean-up"],
)
async def test_retry_of_a_dead_parent_takes_up_its_cancelled_descendants(undo, steps):
    async with started(grandparent, undo, breaks=["check"]) as (cluster, client, job):
        assert (await client.cancel(job.job_id, children=True)).children == 1
        await asyncio.sleep(10)
        broken.clear()
        await client.retry_execution(job.id)
        await finish(cluster)
        assert [name for name in done if name != "check"] == [*steps, "ship", "thank"]
        assert await job.state() == "succeeded"
