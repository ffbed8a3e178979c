"""A replay does not repeat the work that its task has started, and job handles can be stored."""

import asyncio
from datetime import UTC, datetime

import pytest

from support.tasks.durable import double, enqueue_blocking, enqueue_in_process
from support.tasks.replays import HOUR, MINUTE, started
from timeball.client import (
    Cron,
    NewJob,
    Snooze,
    TaskJob,
    Worker,
    Workflow,
    current_client,
    current_execution,
    task,
)
from timeball.client.errors import NotFound
from timeball.client.testing import ImmediateCluster, VirtualCluster


@task
async def mail(to: str, at: datetime | None = None) -> str:
    return f"sent to {to}"


async def mails_of(body):
    async with started(body, mail) as execution:
        await execution.result()
        return [job.payload["args"]["to"] async for job in execution.client.jobs(task="mail")]


WAYS = {
    "aenqueue": lambda: mail.aenqueue("ann", datetime.now(UTC)),
    "batch": lambda: mail.aenqueue_many([("ann",)]),
    "workflow": lambda: Workflow(mail.step("ann")).aenqueue(),
    "create": lambda: current_client().create(payload=mail.envelope("ann")),
    "create_many": lambda: current_client().create_many([NewJob(payload=mail.envelope("ann"))]),
    "thread": lambda: asyncio.to_thread(mail.enqueue, "ann"),
}


@pytest.mark.parametrize("way", WAYS)
async def test_an_enqueue_before_three_waits_makes_one_job(way):
    handles = []

    async def body(run):
        handles.append(await WAYS[way]())
        for _ in range(3):
            await run.sleep("pause", HOUR)

    assert await mails_of(body) == ["ann"]
    assert handles == [handles[0]] * 4


async def test_an_enqueue_beside_a_wait_makes_one_job():
    async def body(run):
        async def later():
            await asyncio.sleep(1)
            await mail.aenqueue("ann")

        await asyncio.gather(run.sleep("pause", HOUR), later())

    assert await mails_of(body) == ["ann"]


@pytest.mark.parametrize("kind", ["thread", pytest.param("process", marks=pytest.mark.slow)])
async def test_a_plain_task_enqueues_each_job_once(kind):
    async with started(enqueue_in_process if kind == "process" else task(enqueue_blocking)) as one:
        assert len(set(await one.result())) == 4
        assert len([job async for job in one.client.jobs(task="double")]) == 4


async def test_a_replay_sends_only_the_new_jobs_of_a_batch():
    lists = [["ann", "bob"], ["bob", "eve", "ann"]]

    async def body(run):
        names = lists.pop(0)
        with run.unchecked():
            jobs = await mail.aenqueue_many([(name,) for name in names])
        await run.sleep("pause", HOUR)
        assert [await job.result() for job in jobs] == [f"sent to {name}" for name in names]

    assert sorted(await mails_of(body)) == ["ann", "bob", "eve"]


@pytest.mark.parametrize("exists", [True, False])
async def test_a_replay_does_not_delete_a_schedule_that_was_put_later(exists, caplog):
    yearly = Cron("0 0 1 1 *")

    async def body(run):
        if exists:
            await mail.aput_schedule("news", yearly, "ann")
        deleted = await mail.adelete_schedule("news")
        await mail.aput_schedule("news", yearly, "bob")
        await run.sleep("pause", MINUTE)
        return deleted

    async with started(body, mail) as execution:
        assert await execution.result() is exists
        left = [view.job.payload["args"] async for view in execution.client.schedules()]
        assert left == [{"to": "bob"}]
    assert "a replay has" not in caplog.text


async def test_a_replay_skips_the_message_to_a_step_whose_workflow_is_gone():
    @task
    async def review() -> None:
        await current_execution().receive("verdict", str)

    @task
    async def submit() -> str:
        flow = await Workflow(review.step()).aenqueue()
        await flow.send_message("verdict", "yes", step="review")
        await current_execution().receive("end")
        return flow.id

    async with VirtualCluster() as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[submit, review]):
            job = await submit.aenqueue()
            await cluster.advance(seconds=5)
        await cluster.advance(days=8)
        await job.send_message("end")
        async with Worker(client, tasks=[submit, review]):
            workflow_id = await job.result(wait_ms=MINUTE)
        with pytest.raises(NotFound):
            await client.workflow(workflow_id)


@pytest.mark.parametrize("how", ["retry", "snooze", "restart"])
async def test_a_run_that_begins_afresh_enqueues_again(how):
    runs = []

    async def body(run):
        runs.append(await mail.aenqueue("ann"))
        if how == "restart":
            await run.checkpoint("step", int)
        if len(runs) == 1:
            if how == "restart":
                run.restart()
            raise ConnectionError if how == "retry" else Snooze(HOUR)

    assert await mails_of(body) == ["ann", "ann"]


async def annotated() -> TaskJob[str]:
    return await mail.aenqueue("ann")


@pytest.mark.parametrize("form", ["method", "lambda", "annotated", "batch", "workflow"])
async def test_a_checkpoint_stores_a_handle(form):
    calls = {
        "method": (mail.aenqueue, "ann"),
        "lambda": (lambda: mail.aenqueue("ann"),),
        "annotated": (annotated,),
        "batch": (mail.aenqueue_many, [("ann",)]),
        "workflow": (Workflow(mail.step("ann")).aenqueue,),
    }

    async def body(run):
        handle = await run.checkpoint("mail", *calls[form])
        await run.sleep("pause", HOUR)
        assert await (handle[0] if form == "batch" else handle).result() == "sent to ann"

    assert await mails_of(body) == ["ann"]


def test_a_plain_task_stores_a_handle_in_a_test_cluster():
    @task
    def plain() -> int:
        run = current_execution().sync
        mail.enqueue("ann")
        job = run.checkpoint("double", double.enqueue, 2)
        run.sleep("pause", HOUR)
        return job.result()

    with ImmediateCluster() as cluster:
        assert plain.enqueue().result() == 4
        assert len(list(cluster.client().jobs(task="mail"))) == 1
