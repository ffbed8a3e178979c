"""Tasks that use their worker's client, importable by a handler's process."""

from concurrent.futures import ThreadPoolExecutor

from timeball.client import NotFound, current_execution, task


@task(queue="children")
async def double(number: int) -> int:
    return 2 * number


@task
async def in_loop(number: int) -> int:
    job = await double.submit(current_execution().client, number)
    return await job.result()


def _use_sync_client(number):
    with current_execution().sync_client as client, ThreadPoolExecutor(3) as threads:
        jobs = list(threads.map(lambda n: double.submit(client, n), range(number)))
    assert len(list(client.jobs(queue="children", page_size=2))) == number
    assert next(client.jobs(queue="children")).queue == "children"
    try:
        client.job("999")
    except NotFound:
        return sum(job.result() for job in jobs)
    return -1


@task
def in_thread(number: int) -> int:
    return _use_sync_client(number)


@task(run_in="process")
def in_process(number: int) -> int:
    return _use_sync_client(number)


@task
async def blocks_the_loop() -> None:
    double.submit(current_execution().sync_client, 1)


@task(run_in="process")
def awaits_in_process() -> None:
    current_execution().client  # noqa: B018
