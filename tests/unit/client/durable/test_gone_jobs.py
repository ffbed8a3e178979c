"""An erase names the runs that have copied from a job. They replay, and learn that it is gone."""

import asyncio
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from random import Random

import pytest

from timeball.client import JobFailed, NotFound, Retry, Workflow, current_execution, task
from timeball.client.durable.base.read_log import ReadLog
from timeball.testing import VirtualCluster

DAY = timedelta(days=1)
once = task(retry=Retry(max_attempts=1))


@task(queue="customers", retry=Retry(max_attempts=1))
async def sign_up(customer: int, size: int = 0) -> str:
    if size < 0:
        raise ValueError("ann@example.com")
    return "ann@example.com" + Random(0).randbytes(size).hex()


FLOW = Workflow(sign_up.step(7), name="flow")


@asynccontextmanager
async def serving(reader):
    async with VirtualCluster(patience_s=60, tasks=[sign_up, reader]) as cluster:
        yield cluster


async def result(given):
    return await (await sign_up.ajob(given)).result()


async def result_by_job_id(given):
    return await result(given.partition("-")[0])


async def result_twice(given):
    await result(given)
    return await result(given)


async def wait_for(given):
    try:
        return await current_execution().wait_for("sign-up", given)
    except JobFailed as error:
        return error.message


async def workflow_result(given):
    return await (await FLOW.ajob(given)).result()


async def lookup(given):
    await sign_up.ajob(given)


async def state(given):
    await (await sign_up.ajob(given)).state()


async def blocking_result(given):
    await asyncio.to_thread(sign_up.get_result, given)


async def lookup_in_checkpoint(given):
    await current_execution().checkpoint("exists", lookup, given)


@pytest.mark.parametrize(
    ("read", "subject", "arguments"),
    [
        (result, sign_up, [7]),
        (result, sign_up, [7, 100_000]),
        (result_by_job_id, sign_up, [7]),
        (result_twice, sign_up, [7]),
        (wait_for, sign_up, [7]),
        (wait_for, sign_up, [7, -1]),
        (workflow_result, FLOW, []),
    ],
    ids=["result", "large", "job id", "twice", "wait_for", "error", "workflow"],
)
async def test_an_erase_names_a_run_with_a_copy_and_that_run_replays(read, subject, arguments):
    @once
    async def reader(given: str) -> bool:
        seen = await read(given)
        await current_execution().receive("go")
        return "ann@example.com" in seen

    async with serving(reader) as cluster:
        job = await subject.aenqueue(*arguments)
        run = await reader.aenqueue(job.id)
        if subject is sign_up:
            await reader.aenqueue((await sign_up.aenqueue(8)).id)
        await cluster.advance(hours=1)
        erasure = await cluster.client().erase_jobs(args={"customer": 7})
        assert job.id in erasure.erased
        assert [(x.id, x.state) for x in erasure.unfinished] == [(run.id, "suspended")]
        await run.send_message("go")
        assert await run.result() is True


@pytest.mark.parametrize("read", [lookup, state])
async def test_an_erase_does_not_name_a_run_that_has_copied_nothing(read):
    @once
    async def reader(given: str) -> None:
        await read(given)
        await current_execution().receive("go")

    async with serving(reader) as cluster:
        await reader.aenqueue((job := await sign_up.aenqueue(7)).id)
        await cluster.advance(hours=1)
        erasure = await cluster.client().erase_jobs(job.id)
        assert (erasure.erased, erasure.unfinished) == ([job.id], [])


@pytest.mark.parametrize("days", [1, 3])
@pytest.mark.parametrize("read", [lookup, state, result, blocking_result, lookup_in_checkpoint])
async def test_a_daily_loop_mails_an_erased_customer_no_more(read, days):
    @once
    async def remind(given: str) -> None:
        run = current_execution()
        with suppress(NotFound):
            for day in range(9):
                await read(given)
                await run.checkpoint(f"mail {day}", mails.append, day)
                await run.sleep("day", DAY)
        await run.sleep("replay the end of the loop", DAY)

    mails = []
    async with serving(remind) as cluster:
        job = await sign_up.aenqueue(7)
        run = await remind.aenqueue(job.id)
        await cluster.advance((days - 0.5) * DAY)
        await cluster.client().erase_jobs(job.id)
        await cluster.advance(2 * DAY)
        assert (mails, await run.state()) == (list(range(days)), "succeeded")
        assert not (await cluster.client().execution(run.id)).warnings


async def test_reads_that_an_earlier_release_has_not_counted_replay_as_they_were(monkeypatch):
    @once
    async def reader(given: str) -> str:
        seen = await result_twice(given)
        await current_execution().receive("go")
        return seen

    keep = ReadLog._keep
    async with serving(reader) as cluster:
        with monkeypatch.context() as patch:
            patch.setattr(ReadLog, "_keep", lambda x, key, a: keep(x, key, a._replace(asked=1)))
            run = await reader.aenqueue((job := await sign_up.aenqueue(7)).id)
            await cluster.advance(hours=1)
        await cluster.client().erase_jobs(job.id)
        await run.send_message("go")
        assert await run.result() == "ann@example.com"


async def test_a_branch_replays_its_reads_while_another_has_made_the_latest_call():
    @once
    async def reader(given: str) -> str:
        run = current_execution()
        _, seen = await asyncio.gather(run.receive("go"), result_twice(given))
        return seen

    async with serving(reader) as cluster:
        run = await reader.aenqueue((job := await sign_up.aenqueue(7)).id)
        await cluster.advance(hours=1)
        await cluster.client().erase_jobs(job.id)
        await run.send_message("go")
        assert await run.result() == "ann@example.com"
