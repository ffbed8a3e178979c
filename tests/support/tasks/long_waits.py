"""A task whose process reads a job, and then waits until that has expired."""

from datetime import timedelta

from timeball.client import current_execution, task


@task(queue="orders")
async def done(number: int = 1) -> int:
    run = current_execution()
    run.progress(50)
    run.write("news", "packed")
    return await run.checkpoint("step", int, number)


@task(run_in="process")
def in_process() -> list[object]:
    job = done.enqueue(5)
    seen = [job.result(), *job.stream("news")]
    current_execution().sync.sleep("long", timedelta(days=10))
    return [*seen, job.state(), job.cancel()]
