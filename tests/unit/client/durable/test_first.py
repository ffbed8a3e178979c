"""`first`: the earliest of several messages, children and sleeps."""

import pytest

from support.tasks.durable import double
from support.tasks.replays import HOUR, MINUTE, result_of, started
from support.tasks.time_limits import expires, timeout
from timeball.client import NonRetryable, TaskFailed, current_execution, task
from timeball.client.testing import ImmediateCluster


@task
async def slow() -> None:
    await current_execution().sleep("nap", 2 * HOUR)


async def test_the_earlier_message_wins_in_every_replay_and_the_other_stays_unread():
    async def body(run):
        winner = await run.first(run.receive("approve", str), run.receive("reject", str))
        await run.sleep("pause", HOUR)
        return [*winner, await run.receive("approve")]

    async with started(body) as execution:
        await execution.cluster.advance(seconds=1)
        await execution.client.pause_queue("default")
        await execution.send("reject", "bob")
        await execution.cluster.advance(seconds=1)
        await execution.send("approve", "ann")
        await execution.client.resume_queue("default")
        assert await execution.result() == ["reject", "bob", "ann"]
        assert not (await execution.view()).warnings


async def test_a_child_that_loses_is_cancelled():
    async def body(run):
        return await run.first(run.call("slow", slow.step()), run.sleep("limit", HOUR))

    async with started(body, slow) as execution:
        await execution.cluster.advance(minutes=1)
        waits = (await execution.view()).waiting_for
        assert list(await execution.result()) == ["limit", None]
        assert (await execution.client.execution(waits[1].child_id)).state == "cancelled"


async def test_a_child_wins_over_a_message_that_does_not_come():
    async def body(run):
        return await run.first(run.receive("stop"), run.call("double", double.step(2)))

    assert list(await result_of(body)) == ["double", 4]


async def test_a_loop_gets_each_message_once():
    async def body(run):
        seen = []
        while len(seen) < 4:
            seen.append(await run.first(run.receive("a"), run.receive("b"), run.sleep("c", HOUR)))
        return [f"{name} {value}" for name, value in seen]

    async with started(body) as execution:
        for name, value in [("b", 1), ("a", 2), ("b", 3)]:
            await execution.cluster.advance(minutes=1)
            await execution.send(name, value)
        assert await execution.result() == ["b 1", "a 2", "b 3", "c None"]


async def test_a_winner_that_fails_raises_and_is_tried_again_by_a_replay():
    errors = [NonRetryable("declined")]

    @task
    async def pay() -> str:
        if errors:
            raise errors.pop()
        return "paid"

    async def body(run):
        return await run.first(run.call("pay", pay.step()), run.sleep("limit", HOUR))

    async with started(body, pay) as execution:
        with pytest.raises(TaskFailed, match="declined"):
            await execution.result()
        await execution.client.replay([execution.job.execution_id])
        assert list(await execution.result()) == ["pay", "paid"]


async def test_a_cancelled_first_takes_no_message():
    async def body(run):
        assert await expires(timeout, 60, lambda: run.first(run.receive("a"), run.receive("b")))
        await run.sleep("pause", HOUR)
        return await run.receive("b")

    async with started(body) as execution:
        await execution.cluster.advance(minutes=2)
        await execution.send("b", 7)
        assert await execution.result() == 7


def test_a_plain_task_waits_for_the_first():
    @task
    def plain() -> str:
        run = current_execution()
        name, _ = run.sync.first(lambda: [run.receive("go"), run.sleep("limit", MINUTE)])
        return name

    with ImmediateCluster():
        assert plain.enqueue().result() == "limit"
