"""What a worker logs of the jobs that do not run."""

import asyncio
from datetime import timedelta

import pytest

from timeball import App, Every, Retry
from timeball.client import NotFound, current_execution
from timeball.client.testing import VirtualCluster
from timeball.client.worker.hosting import hosted_worker

EVERY_5_S = Every(timedelta(seconds=5))


@pytest.fixture
def cluster(timeball_cluster, monkeypatch):
    monkeypatch.setattr(hosted_worker, "is_directory", lambda _: True, raising=False)
    return timeball_cluster


def reminder(module, **options):
    async def remind() -> None: ...

    return App("bot").task(name=f"{module}.remind", **options)(remind)


async def test_renamed_task_is_logged_once_by_the_workers_of_its_queue(cluster, caplog):
    await reminder("main").aenqueue()
    async with reminder("bot").app.running(), reminder("mail", queue="mail").app.running():
        await asyncio.sleep(150)
    (line,) = caplog.messages
    assert "No worker has the task main.remind" in line
    assert "aliases=" in line


async def test_programs_with_different_tasks_start_together_quietly(cluster, caplog):
    slow_starter = reminder("main")
    job = await slow_starter.aenqueue()
    await asyncio.sleep(60)
    async with reminder("bot").app.running():
        await asyncio.sleep(10)
        async with slow_starter.app.running():
            await job.result()
            await asyncio.sleep(60)
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("run_s", "fails_first", "lines"), [(999, False, 1), (999, True, 1), (17, False, 0)]
)
async def test_hanging_run_is_logged_once_unlike_a_slow_poll(
    cluster, caplog, run_s, fails_first, lines
):
    app = App("shop")

    @app.task(schedule=EVERY_5_S)
    async def poll() -> None:
        if fails_first and current_execution().attempt == 1:
            raise ConnectionError
        await asyncio.sleep(run_s)

    async with app.running(drain=timedelta(0)):
        await asyncio.sleep(150)
    assert caplog.text.count("soft_timeout") == lines
    assert len(caplog.messages) == lines + fails_first


async def run_until_empty(cluster, app):
    worker = hosted_worker.HostedWorker(cluster.client(), tasks=app)
    worker.until_empty = True
    await worker.begin(1_000).task


@pytest.mark.parametrize("fails", [False, True])
async def test_until_empty_warns_of_a_retry_but_not_of_a_next_run(cluster, caplog, fails):
    app = App("shop", retry=Retry(backoff="fixed", initial_ms=50_000))

    @app.task(schedule=Every(timedelta(hours=1)))
    async def report() -> None:
        assert not fails

    await run_until_empty(cluster, app)
    await cluster.advance(hours=1)
    await run_until_empty(cluster, app)
    assert "has 1 due later" in caplog.text if fails else caplog.text == ""


async def test_until_empty_gives_the_reason_for_the_due_jobs_that_it_leaves(cluster, caplog):
    await reminder("main").aenqueue()
    await run_until_empty(cluster, reminder("bot").app)
    assert "1 due but held back (No worker has the task main.remind" in caplog.text


async def test_durable_lookup_of_an_expired_job_says_to_keep_the_handle():
    remind = reminder("bot")

    @remind.app.task
    async def follow_up(job_id: str) -> str:
        await current_execution().sleep("month", timedelta(days=30))
        with pytest.raises(NotFound) as raised:
            await remind.ajob(job_id)
        return str(raised.value)

    async with VirtualCluster(tasks=remind.app) as cluster:
        job = await follow_up.aenqueue((await remind.aenqueue()).id)
        await cluster.advance(days=29)
        await cluster.client().compact()
        await cluster.advance(days=1)
        assert "keep the handle" in await job.result()
