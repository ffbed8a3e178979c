"""Warnings on an execution, and the progress that its reports carry."""

import asyncio
from datetime import timedelta

import pytest

from timeball.client import NonRetryable, TaskFailed, Worker, current_execution, task
from timeball.client.messages import Success
from timeball.client.testing import ImmediateCluster, VirtualCluster


@pytest.fixture
async def cluster():
    async with VirtualCluster(patience_s=60) as cluster:
        yield cluster


async def view_of(cluster, job):
    return await cluster.client().execution(job.execution_id)


async def test_a_warning_is_logged_and_stored_once_and_masked(cluster, caplog):
    @task(sensitive=["card"])
    async def pay(card: str) -> None:
        run = current_execution()
        for _ in range(3):
            run.warn(f"{card} expires soon")
            await run.sleep("pause", timedelta(hours=1))

    async with Worker(cluster.client(), tasks=[pay]):
        job = await pay.submit(cluster.client(), "4111-1111-1111")
        await job.result()
    assert (await view_of(cluster, job)).warnings == ("*** expires soon",)
    assert caplog.text.count("*** expires soon") == 1


async def test_warnings_are_bounded(cluster):
    @task
    async def noisy() -> None:
        run = current_execution()
        for number in range(50):
            run.warn(f"{run.attempt} {number} \ud800" + "x" * 5_000)
        raise ValueError

    async with Worker(cluster.client(), tasks=[noisy]):
        job = await noisy.submit(cluster.client())
        with pytest.raises(TaskFailed):
            await job.result()
    warnings = (await view_of(cluster, job)).warnings
    assert [len(text) for text in warnings] == [1_000] * 20
    assert warnings[-1].startswith("5 9 ")


async def test_a_stale_report_stores_no_warning(cluster):
    client = cluster.client()
    job = await client.create()
    (delivery,) = (await client.claim(worker="w", wait_ms=1_000)).executions
    await client.complete([Success(job.execution_id, delivery.token + 1, warnings=("late",))])
    assert (await view_of(cluster, job)).warnings == ()


async def test_a_message_that_nothing_receives_is_warned_of_until_it_is_received(cluster, caplog):
    @task
    async def order() -> None:
        run = current_execution()
        await run.sleep("cooling off", timedelta(hours=1))
        await run.receive("approved")
        await run.receive("approval")

    client = cluster.client()
    async with Worker(client, tasks=[order]):
        job = await order.submit(client)
        await client.send_message(job.execution_id, "approval")
        await cluster.advance(hours=2)
        assert "nothing receives the message 'approval'" in caplog.text
        (warning,) = (await view_of(cluster, job)).warnings
        assert "waits for 'approved'" in warning
        await client.send_message(job.execution_id, "approved")
        await job.result()
    assert (await view_of(cluster, job)).warnings == ()


async def test_a_message_during_the_last_checkpoint_is_warned_of(cluster, caplog):
    client = cluster.client()

    async def ship() -> None:
        await client.send_message(current_execution().execution_id, "stop")

    @task
    async def order() -> None:
        await current_execution().checkpoint("ship", ship)

    async with Worker(client, tasks=[order]):
        job = await order.submit(client)
        await job.result()
    expected = "the task ended without receiving the message 'stop'"
    assert expected in caplog.text
    assert (await view_of(cluster, job)).warnings == (expected,)


async def test_progress_is_stored_with_a_suspension_and_survives_the_resumption(cluster):
    def ask() -> None:
        current_execution().progress("waiting for approval")

    @task
    async def order() -> None:
        await current_execution().checkpoint("ask", ask)
        await current_execution().receive("approval")

    client = cluster.client()
    async with Worker(client, tasks=[order]):
        job = await order.submit(client)
        await cluster.advance(seconds=10)
        assert (await view_of(cluster, job)).progress == "waiting for approval"
        await client.send_message(job.execution_id, "approval")
        await job.result()
    assert (await view_of(cluster, job)).progress == "waiting for approval"


@pytest.mark.parametrize("fails", [False, True])
async def test_the_last_progress_is_stored_with_the_outcome(cluster, fails):
    @task
    async def count() -> None:
        for done in range(1, 11):
            await asyncio.sleep(0.15)
            current_execution().progress({"done": done})
        if fails:
            raise NonRetryable

    async with Worker(cluster.client(), tasks=[count]):
        job = await count.submit(cluster.client())
        await cluster.advance(seconds=10)
    assert (await view_of(cluster, job)).progress == {"done": 10}


@pytest.mark.parametrize(
    "value", ["x" * 2_000, float("nan"), object()], ids=["large", "nan", "type"]
)
def test_invalid_progress_does_not_fail_the_job(value):
    @task
    def report() -> None:
        current_execution().progress(1)
        current_execution().progress(value)

    with ImmediateCluster() as cluster:
        view = cluster.client().execution(report.enqueue().execution_id)
    assert (view.state, view.progress) == ("succeeded", 1)
    assert view.warnings[0].startswith("a progress value was ignored")


async def test_a_completion_counts_although_its_progress_is_too_large(cluster):
    client = cluster.client()
    job = await client.create()
    (delivery,) = (await client.claim(worker="w", wait_ms=1_000)).executions
    await client.complete([Success(job.execution_id, delivery.token, progress="x" * 2_000)])
    view = await view_of(cluster, job)
    assert view.state == "succeeded"
    assert view.warnings[0].startswith("the last progress was not stored")
