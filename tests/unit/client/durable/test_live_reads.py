"""What a run keeps about other jobs does not get in the way of a task that asks again."""

import tracemalloc
from contextlib import suppress
from datetime import timedelta
from random import Random

import pytest

from support.tasks.replays import HOUR
from timeball.client import (
    DuplicateJob,
    Idempotency,
    JobFailed,
    NotFound,
    Retry,
    Snooze,
    current_execution,
    current_sync_client,
    task,
    use_client,
)
from timeball.client.api.facts import Read
from timeball.client.durable.base.read_log import MAX_BYTES, ReadLog
from timeball.testing import RecordingCluster, VirtualCluster

LONG = timedelta(days=9)
hourly = task(retry=Retry(initial_delay=HOUR, max_delay=HOUR, max_attempts=6))


@task(queue="other")
async def export() -> None:
    await current_execution().sleep("work", 2 * HOUR)


@task(queue="other")
async def noise(size: int = 0) -> bytes:
    return Random(size).randbytes(size)


single = export.with_options(
    idempotency_key="only", idempotency=Idempotency(on_duplicate="reject", until="job_ends")
)


async def result_of(caller, days=0):
    """Run a task that gets the id of an open job, which has expired after eight days."""
    tasks = [export, noise, caller]
    async with VirtualCluster(patience_s=60, tasks=tasks, temporary_store=False) as cluster:
        job = await caller.aenqueue((await single.aenqueue()).id)
        await cluster.advance(days=days)
        await cluster.client().compact()
        return await job.result(wait=48 * HOUR)


@pytest.mark.parametrize("snoozes", [False, True], ids=["retry", "snooze"])
async def test_a_task_that_starts_over_tries_a_reserved_key_again(snoozes):
    @hourly
    async def insist(_id: str) -> str:
        with suppress(DuplicateJob):
            return (await single.aenqueue()).status
        with current_execution().unchecked():
            await current_execution().call("alert", noise.step())
        raise Snooze(HOUR) if snoozes else RuntimeError("busy")

    assert await result_of(insist) == "created"


async def test_the_retry_of_a_later_step_makes_no_duplicate():
    @hourly
    async def go_on(_id: str) -> str:
        run = current_execution()
        with suppress(DuplicateJob):
            return (await single.aenqueue()).status
        await run.sleep("rest", 3 * HOUR)
        await run.checkpoint("flaky", lambda: 1 / divisors.pop())
        return "refused"

    divisors = [1, 0]
    assert await result_of(go_on) == "refused"


@pytest.mark.parametrize("snoozes", [False, True], ids=["sleep", "snooze"])
async def test_a_task_that_polls_learns_from_its_lookup_that_the_job_is_gone(snoozes):
    @hourly
    async def watch(given: str) -> str:
        while True:
            try:
                job = await export.ajob(given)
            except NotFound:
                return "gone"
            if await job.state() == "succeeded":
                return "done"
            await current_execution().checkpoint("note", int)
            if snoozes:
                raise Snooze(LONG)
            await current_execution().sleep("poll", LONG)

    assert await result_of(watch, days=8) == "gone"


@pytest.mark.parametrize("use", ["", "result", "cancel"])
async def test_a_loop_that_looks_a_job_up_ends_when_it_is_gone(use):
    @hourly
    async def watch(given: str) -> str:
        for pause in 3 * HOUR, HOUR, HOUR, LONG, HOUR:
            await current_execution().sleep("poll", pause)
            try:
                job = await export.ajob(given)
            except NotFound:
                return "gone"
            if use:
                await getattr(job, use)()
        return "kept"

    assert await result_of(watch, days=8) == "gone"


async def test_a_lookup_outlasts_a_snooze():
    @hourly
    async def remind(given: str) -> bool:
        job = await export.ajob(given)
        await current_execution().checkpoint("note", int)
        if delays:
            raise Snooze(delays.pop())
        return await job.cancel()

    delays = [LONG]
    assert await result_of(remind, days=8) is False


@pytest.mark.parametrize("state", ["succeeded", "cancelled"])
async def test_a_task_knows_how_a_job_that_it_has_awaited_has_ended(state):
    @hourly
    async def follow(_id: str) -> str:
        run, job = current_execution(), await export.aenqueue()
        if state == "cancelled":
            await run.client.cancel(job.job_id)
        with suppress(JobFailed):
            await run.wait_for("end", job)
        await run.sleep("rest", LONG)
        return await job.state()

    assert await result_of(follow, days=8) == state


@pytest.mark.parametrize("order", [("eu", "us"), ("us", "eu")])
def test_one_cluster_does_not_get_the_answer_of_another(order):
    @hourly
    def locate(given: str) -> list[str]:
        found = []
        for name in order:
            with suppress(NotFound), use_client(clients[name]):
                export.job(given)
                found.append(name)
        current_execution().sync.sleep("rest", HOUR)
        return found

    with RecordingCluster():
        given, us = export.with_options(delay=LONG).enqueue().id, current_sync_client()
        with RecordingCluster() as eu:
            clients = {"eu": current_sync_client(), "us": us}
            job = locate.enqueue(given)
            eu.run_until_idle()
            assert job.result() == ["us"]


@pytest.mark.slow
async def test_copies_of_results_make_room_for_the_checkpoints_of_the_task():
    @hourly
    async def convert(_id: str) -> None:
        for number in range(20):
            await (await noise.aenqueue(300_000)).result()
            await current_execution().checkpoint(f"page {number}", lambda: page)
        await current_execution().sleep("rest", HOUR)

    page = Random(0).randbytes(700_000)
    assert await result_of(convert) is None


async def test_a_task_that_reads_many_streams_does_not_hold_them_all():
    @hourly
    async def copy(_id: str) -> int:
        async def stream():
            yield "x" * 400_000

        log = ReadLog(())
        tracemalloc.start()
        try:
            for number in range(100):
                async for _ in log.iterate(Read(f"{number}-1", "stream", str), stream()):
                    pass
            return tracemalloc.get_traced_memory()[0]
        finally:
            tracemalloc.stop()

    assert await result_of(copy) < 3 * MAX_BYTES


async def test_the_readers_of_a_task_do_not_see_what_it_has_read_in_another_queue():
    @hourly
    async def peek(_id: str) -> list[object]:
        run = current_execution()
        await (await noise.aenqueue(9)).result()
        await run.checkpoint("note", int)
        shown = run.client.checkpoints(run.execution_id)
        return [each.value async for each in shown if each.name.startswith("$learned-")]

    assert await result_of(peek) == [None]
