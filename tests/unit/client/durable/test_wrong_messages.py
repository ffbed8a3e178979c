"""A message of the wrong type is skipped, unless an earlier run has gone on from it."""

import asyncio
from datetime import timedelta

import pytest

from timeball.client import ReceiveTimeout, TaskFailed, Worker, current_execution, task
from timeball.client.testing import VirtualCluster

HOUR = timedelta(hours=1)
pytestmark = pytest.mark.filterwarnings("ignore:the message of")


@pytest.mark.parametrize("how", ["alone", "first", "gather", "plain"])
async def test_run_goes_on_waiting_and_shows_why(how):
    async def count() -> int:
        run = current_execution()
        if how == "first":
            _, number = await run.first(run.receive("n", int), run.sleep("late", 9 * HOUR))
        elif how == "gather":
            number, _ = await asyncio.gather(run.receive("n", int), run.sleep("pause", HOUR))
        else:
            number = await run.receive("n", int)
        await run.sleep("replayed", HOUR)
        return number

    def count_plainly() -> int:
        return current_execution().sync.receive("n", int)

    counting = task(name="count")(count_plainly if how == "plain" else count)
    async with VirtualCluster(tasks=[counting]) as cluster:
        job = await counting.aenqueue()
        for wrong in ("12", [12]):
            await job.send_message("n", wrong)
            await cluster.advance(HOUR)
        view = await cluster.client().execution(job.id)
        assert view.shown_state == "suspended"
        assert "Expected `int`, got `str`" in view.warnings[0]
        await job.send_message("n", 12)
        assert await job.result() == 12


@pytest.mark.parametrize("how", ["timeout", "block", "first"])
async def test_wrong_messages_do_not_put_off_a_time_limit(how):
    @task
    async def count() -> str:
        run = current_execution()
        if how == "first":
            return (await run.first(run.receive("n", int), run.sleep("late", 3 * HOUR)))[0]
        with pytest.raises(ReceiveTimeout if how == "timeout" else TimeoutError):  # noqa: PT012
            if how == "timeout":
                await run.receive("n", int, timeout=3 * HOUR)
            async with run.timeout("limit", 3 * HOUR):
                await run.receive("n", int)
        return "late"

    async with VirtualCluster(tasks=[count]) as cluster:
        job = await count.aenqueue()
        for _ in range(2):
            await cluster.advance(HOUR)
            await job.send_message("n", "12")
        await cluster.advance(HOUR, seconds=5)
        assert await job.result(wait_ms=0) == "late"


async def test_message_that_earlier_code_has_used_is_not_skipped():
    def release(kind):
        @task(name="order")
        async def order() -> object:
            run = current_execution()
            value = await run.receive("n", kind)
            await run.sleep("pause", HOUR)
            return value

        return order

    async with VirtualCluster() as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[old := release(str)]):
            job = await old.submit(client)
            await job.send_message("n", "12")
            await cluster.advance(seconds=1)
        async with Worker(client, tasks=[release(int)]):
            with pytest.raises(TaskFailed, match="not of the given type") as raised:
                await job.result()
            # An operator can still skip it.
            execution_id, name = raised.value.message.split("timeball execution send ")[1].split()
            await client.replay([execution_id])
            await client.send_message(execution_id, name, None)
            await job.send_message("n", 13)
            assert await job.result(wait=HOUR) == 13
