"""A time limit judges messages by their arrival and ends in time, however its block is replayed."""

import asyncio
from contextlib import suppress
from datetime import timedelta
from functools import partial

import anyio
import pytest

from support.tasks.replays import HOUR, MINUTE, result_of, started
from support.tasks.time_limits import expires, stored_limit, timeout
from timeball.client import InvalidRequest, current_execution, task


def signing(form):
    @task
    def plain() -> bool:
        run = current_execution()
        try:
            with run.sync.timeout("signing", HOUR):
                for person in ("ann", "bob"):
                    run.sync.receive(person)
        except TimeoutError:
            return False
        return True

    async def body(run):
        async def block():
            await run.receive("ann")
            if form == "first":
                await run.first(run.receive("eve"), run.receive("bob"))
            else:
                await run.receive("bob")

        is_signed = not await expires(timeout if form == "asyncio" else stored_limit, 3_600, block)
        assert await run.checkpoint("outcome", bool, is_signed) == is_signed
        await run.sleep("replay", HOUR)
        return is_signed

    return plain if form == "plain" else body


@pytest.mark.parametrize("form", ["async", "first", "asyncio", "plain"])
@pytest.mark.parametrize("is_in_time", [True, False])
async def test_every_message_that_arrived_in_time_counts_although_no_worker_ran(form, is_in_time):
    async with started(signing(form)) as execution:
        await asyncio.sleep(1)
        await execution.client.pause_queue("default")
        await execution.send("ann")
        await execution.cluster.advance(minutes=1 if is_in_time else 61)
        await execution.send("bob")
        await execution.cluster.advance(hours=2)
        await execution.client.resume_queue("default")
        assert await execution.result() is is_in_time
        view = await execution.view()
    assert view.unread_messages == (not is_in_time)
    assert view.attempts_used == 1


@pytest.mark.parametrize("limit", [stored_limit, timeout])
@pytest.mark.parametrize("slow", ["inside", "before"])
async def test_a_limit_ends_in_time_although_its_block_is_slow_to_replay(limit, slow):
    async def body(run):
        async def block():
            await asyncio.sleep(50 * (slow == "inside"))
            await run.checkpoint("ask", asyncio.sleep, 0)
            await run.receive("reply")

        await asyncio.sleep(50 * (slow == "before"))
        return await expires(limit, 600, block)

    async with started(body, timeout_ms=55_000) as execution:
        assert await execution.result()
        assert 0 <= execution.elapsed.total_seconds() - 600 - 50 * (slow == "before") < 2


async def test_a_message_cannot_have_an_internal_name():
    async def body(run):
        async with run.timeout("signing", HOUR):
            return await run.receive("signature")

    async with started(body) as execution:
        await asyncio.sleep(1)
        for name in ("$deadline", "$close", "$reply/1/1/id"):
            with pytest.raises(InvalidRequest, match="reserved"):
                await execution.send(name)
        await execution.send("$5 coupon")
        await execution.send("signature", "ann")
        assert await execution.result() == "ann"


async def extended_timeout(before, after):
    async with asyncio.timeout(100) as limit:
        await before()
        limit.reschedule(limit.when() + 200)
        await after()


async def extended_scope(before, after):
    with anyio.fail_after(100) as scope:
        await before()
        scope.deadline += 200
        await after()


@pytest.mark.parametrize("extended", [extended_timeout, extended_scope])
async def test_a_deadline_that_is_extended_after_a_suspension_has_started_over(extended):
    async def body(run):
        with pytest.raises(TimeoutError):
            await extended(lambda: run.sleep("pause", MINUTE), lambda: run.receive("reply"))

    async with started(body) as execution:
        await execution.result()
        assert round(execution.elapsed.total_seconds()) == 60 + 300
        [warning] = (await execution.view()).warnings
    assert "only if it counts from the current time" in warning


@pytest.mark.parametrize(("paid_s", "outcome"), [(3_000, "paid"), (4_000, "expired")])
async def test_a_message_can_extend_a_deadline(paid_s, outcome):
    async def body(run):
        try:
            async with asyncio.timeout(600) as limit:
                await run.receive("accepted")
                limit.reschedule(asyncio.get_running_loop().time() + 3_600)
                await run.receive("paid")
        except TimeoutError:
            return await run.receive("paid") or "expired"
        return "paid"

    async with started(body) as execution:
        await execution.cluster.advance(seconds=400)
        await execution.send("accepted")
        await execution.cluster.advance(seconds=paid_s)
        await execution.send("paid")
        assert await execution.result() == outcome


@pytest.mark.parametrize("extended", [extended_timeout, extended_scope])
async def test_a_deadline_that_is_moved_before_a_suspension_holds(extended):
    async def body(run):
        with pytest.raises(TimeoutError):
            await extended(
                lambda: run.sleep("short", timedelta(seconds=1)), lambda: run.receive("reply")
            )

    async with started(body) as execution:
        await execution.result()
        assert round(execution.elapsed.total_seconds()) == 300


@pytest.mark.parametrize("library", ["asyncio", "anyio"])
async def test_an_idle_timeout_counts_from_the_last_message(library):
    async def body(run):
        lines, now = [], asyncio.get_running_loop().time

        async def listen(move):
            while True:
                lines.append(await run.receive("line"))
                move(now() + 500)

        with suppress(TimeoutError):
            if library == "asyncio":
                async with asyncio.timeout(600) as limit:
                    await listen(limit.reschedule)
            else:
                with anyio.fail_after(600) as scope:
                    await listen(partial(setattr, scope, "deadline"))
        await run.sleep("replay", HOUR)
        return lines

    async with started(body) as execution:
        for line in "abc":
            await execution.cluster.advance(seconds=400)
            await execution.send("line", line)
        assert await execution.result() == ["a", "b", "c"]
        assert round(execution.elapsed.total_seconds()) == 1_200 + 500 + 3_600
        [warning] = (await execution.view()).warnings
    assert "only if it counts from the current time" in warning


async def test_the_losers_of_first_keep_their_numbers_in_an_expired_block():
    async def body(run):
        async def block():
            await run.first(run.sleep("nap", MINUTE), run.receive("reply"))
            await asyncio.sleep(600)

        assert await expires(stored_limit, 120, block)
        reply = await run.receive("reply")
        await run.sleep("replay", HOUR)
        return reply

    async with started(body) as execution:
        await execution.cluster.advance(minutes=5)
        await execution.send("reply", "first")
        await execution.send("reply", "second")
        assert await execution.result() == "first"


async def test_a_replay_that_gets_further_in_an_expired_block_repeats_no_item():
    async def body(run):
        async def block():
            await asyncio.sleep(0 if run.delivery.durable else 600)
            await run.receive("reply")

        assert await expires(stored_limit, 120, block)
        run.write("news", "expired")
        await run.sleep("replay", HOUR)

    async with started(body) as execution:
        await execution.result()
        assert [x async for x in execution.job.stream("news", follow=False)] == ["expired"]


async def test_a_replay_does_not_wait_for_a_call_that_the_expiry_has_caused():
    left_s = []

    async def body(run):
        async def branch():
            try:
                await asyncio.Event().wait()
            finally:
                await run.checkpoint("clean up", bool)  # anyio cancels this too

        async def block():
            await run.checkpoint("begin", bool)
            async with anyio.create_task_group() as group:
                group.start_soon(branch)

        began_s = asyncio.get_running_loop().time()
        assert await expires(stored_limit, 120, block)
        left_s.append(asyncio.get_running_loop().time() - began_s)
        await run.sleep("replay", HOUR)

    async with started(body) as execution:
        await execution.result()
        assert not (await execution.view()).warnings
    assert left_s[1] < 1


async def test_a_passed_deadline_waits_for_the_stored_expiry_inside_its_block():
    delays_s = [0, 0, 1]

    async def body(run):
        async def limited():
            async with asyncio.timeout(600):
                is_over = await expires(timeout, 60, partial(run.receive, "never"))
                return await run.checkpoint("outcome", bool, is_over)

        async def slow():
            await asyncio.sleep(delays_s.pop(0))
            await run.checkpoint("slow", int)
            await run.sleep("long", HOUR)

        return (await asyncio.gather(limited(), slow()))[0]

    assert await result_of(body) is True
