"""A handle from before a long wait repeats the outcome that it has seen, once its job is gone."""

from datetime import timedelta

import pytest

from timeball.client import Ending, Retry, TaskFailed, Workflow, current_execution, task
from timeball.testing import VirtualCluster

LONG = timedelta(days=9)
once = task(retry=Retry(max_attempts=1))


@task(queue="quotes")
async def quote() -> int:
    return 7


FLOW = Workflow(quote.step(), name="flow")


async def outlast_history(*tasks, start):
    async with VirtualCluster(patience_s=60, tasks=[quote, *tasks]) as cluster:
        job = await start()
        await cluster.advance(LONG - timedelta(days=1))
        await cluster.client().compact()
        await cluster.advance(LONG)
        return await job.result()


@pytest.mark.parametrize("subject", [quote, FLOW], ids=["job", "workflow"])
async def test_a_handle_repeats_the_outcome_after_each_wait(subject):
    @once
    async def order() -> list[object]:
        run, job = current_execution(), await subject.aenqueue()
        seen = [await job.result(), await job.state()]
        await run.sleep("cooling off", LONG)
        seen += [await job.result(), await job.state(), await run.checkpoint("bill", job.result)]
        await run.sleep("returns", timedelta(days=1))
        return [*seen, await job.result(), await job.cancel()]

    seen = await outlast_history(order, start=order.aenqueue)
    assert seen == [7, "succeeded", 7, "succeeded", 7, 7, False]


@pytest.mark.parametrize("subject", [quote, FLOW], ids=["job", "workflow"])
async def test_a_blocking_handle_from_a_lookup_repeats_the_result(subject):
    @once
    def order(given: str) -> int:
        job = subject.job(given)
        before = job.result()
        current_execution().sync.sleep("cooling off", LONG)
        return before + job.result()

    async def start():
        await (job := await subject.aenqueue()).result()
        return await order.aenqueue(job.id)

    assert await outlast_history(order, start=start) == 14


async def test_a_handle_repeats_that_its_job_was_cancelled():
    @once
    async def order() -> str:
        job = await quote.with_options(delay=LONG).aenqueue()
        await job.cancel()
        with pytest.raises(TaskFailed):
            await job.result()
        await current_execution().sleep("cooling off", LONG)
        try:
            return str(await job.result())
        except TaskFailed as error:
            return error.execution.state

    assert await outlast_history(order, start=order.aenqueue) == "cancelled"


async def test_an_ending_repeats_the_result():
    @once
    async def ended(ending: Ending) -> None:
        before = await ending.aresult()
        await current_execution().sleep("cooling off", LONG)
        seen.append(before + await ending.aresult())

    seen = []
    async with VirtualCluster(patience_s=60, tasks=[quote, ended]) as cluster:
        await quote.with_options(on_end=ended).aenqueue()
        await cluster.advance(LONG - timedelta(days=1))
        await cluster.client().compact()
        await cluster.advance(days=2)
    assert seen == [14]
