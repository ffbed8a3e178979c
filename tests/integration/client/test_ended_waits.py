"""In an async task, a blocking wait for a job that has ended blocks nothing."""

from datetime import timedelta

from support.api_keys import APP, real_worker
from timeball.client import Retry, current_execution, task


@task(queue="ended-waits")
async def speak() -> str:
    current_execution().write("words", "hello")
    return "done"


@task(queue="ended-waits", retry=Retry(1))
async def listen(job_id: str) -> list[str]:
    return list(speak.job(job_id).stream("words", str))


async def test_an_async_task_reads_the_blocking_stream_of_a_job_that_has_ended(shared_cluster):
    wait = timedelta(seconds=60)
    async with (
        APP.client(shared_cluster.urls) as client,
        real_worker(client, tasks=[speak, listen]),
    ):
        spoken = await speak.submit(client)
        await spoken.result(wait=wait)
        assert await (await listen.submit(client, spoken.id)).result(wait=wait) == ["hello"]
