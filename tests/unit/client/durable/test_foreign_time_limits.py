"""The limits of asyncio and anyio lose no message, and never start over silently."""

import asyncio
from contextlib import suppress
from datetime import timedelta
from itertools import permutations

import pytest

from support.tasks.durable import double
from support.tasks.replays import HOUR, MINUTE, started
from support.tasks.time_limits import LIMITS, expires, move_on_after, stored_limit, timeout
from timeball.client import Worker, current_execution, task

SECOND = timedelta(seconds=1)


async def add_up(run, limit, in_first=False):
    total = run.restart_value(int, 0)

    async def add():
        nonlocal total
        if in_first:
            total += (await run.first(run.receive("other"), run.receive("amount")))[1]
        else:
            total += await run.receive("amount")

    await expires(limit, 60, add)
    if total % 2:
        return total
    run.restart(total)
    return None


async def total_with_a_late_message(execution):
    await execution.cluster.advance(seconds=1)
    await execution.client.pause_queue("default")
    await execution.cluster.advance(minutes=2)
    await execution.send("amount", 100)
    await execution.client.resume_queue("default")
    await execution.cluster.advance(seconds=10)
    await execution.send("amount", 1)
    return await execution.result()


@pytest.mark.parametrize("limit", [*LIMITS, stored_limit])
@pytest.mark.parametrize("in_first", [False, True])
async def test_a_restart_keeps_the_message_of_a_receive_that_has_timed_out(limit, in_first):
    async with started(lambda run: add_up(run, limit, in_first)) as execution:
        assert await total_with_a_late_message(execution) == 101


@pytest.mark.parametrize("has_loop", [False, True])
async def test_a_restart_of_a_plain_task_keeps_a_late_message(has_loop):
    @task
    def plain() -> int:
        run = current_execution()
        if has_loop:
            return asyncio.run(add_up(run, stored_limit))
        total = run.restart_value(int, 0)
        with suppress(TimeoutError), run.sync.timeout("limit", MINUTE):
            total += run.sync.receive("amount")
        return total if total % 2 else run.restart(total)

    async with started(plain) as execution:
        assert await total_with_a_late_message(execution) == 101


@pytest.mark.parametrize("limit", LIMITS)
async def test_a_limit_holds_whichever_wait_of_first_wins(limit):
    async def body(run):
        async def sign():
            await run.first(run.receive("a"), run.receive("b"))
            await run.receive("signature")

        is_late = await expires(limit, 24 * 3_600, sign)
        await run.sleep("pause", MINUTE)
        return is_late

    async with started(body) as execution:
        await execution.cluster.advance(hours=16)
        await execution.send("b")
        assert await execution.result() is True
        assert execution.elapsed < 24 * HOUR + 2 * MINUTE
        assert not (await execution.view()).warnings


@pytest.mark.parametrize("change", ["added wait", "other timer", "removed"])
async def test_a_limit_that_a_replay_does_not_find_again_is_warned_of(change):
    async def body(run):
        is_deployed = execution.elapsed > MINUTE

        async def sign():
            if is_deployed and change == "added wait":
                with run.unchecked():
                    await run.sleep("added", MINUTE)
            await run.receive("signature")

        if is_deployed and change == "removed":
            return await sign()
        # A new Python may change the callback of a timer, as 3.12 did for `wait_for`.
        limit = LIMITS[-1] if is_deployed and change == "other timer" else LIMITS[0]
        return await expires(limit, 3_600, sign)

    async with started(body) as execution:
        await execution.cluster.advance(minutes=30)
        await execution.send("signature")
        await execution.result()
        warnings = (await execution.view()).warnings
    assert any("did not find" in each and "run.timeout" in each for each in warnings)


@pytest.mark.parametrize("crashes_in", [0, 2, None])
async def test_a_limit_around_checkpoints_that_starts_over_is_warned_of(crashes_in):
    crashes = []

    async def step(number: int) -> None:
        await asyncio.sleep(10)
        if number == crashes_in and not crashes:
            crashes.append(number)
            current_execution().lose("its worker has died")

    async def body(run):
        async with asyncio.timeout(45):
            for number in range(4):
                await run.checkpoint(f"step {number}", step, number)
        await run.sleep("pause", HOUR)

    async with started(body) as execution:
        await execution.result()
        warnings = (await execution.view()).warnings
    assert ["starts over" in each for each in warnings] == [True] * len(crashes)


async def test_a_retry_gets_a_new_limit_around_its_checkpoint_without_a_warning():
    async def body(run):
        await run.checkpoint("before", asyncio.sleep, 0)
        slow = run.checkpoint("slow", lambda: asyncio.sleep(60 if run.attempt == 1 else 20))
        await asyncio.wait_for(slow, 30)

    async with started(body) as execution:
        await execution.result()
        assert not (await execution.view()).warnings


async def test_a_restart_keeps_the_message_of_a_receive_that_its_replay_has_not_reached():
    async def body(run):
        if run.restart_value(bool, False):
            return await run.receive("amount")
        with suppress(TimeoutError):
            async with asyncio.timeout(60):
                await run.checkpoint("start", asyncio.sleep, 0)
                await asyncio.sleep(0 if execution.elapsed < SECOND else 600)
                with run.unchecked():
                    await run.receive("amount")
        run.restart(True)
        return None

    async with started(body) as execution:
        await execution.cluster.advance(seconds=30)
        await execution.send("amount", 100)
        assert await execution.result() == 100


async def test_a_slow_replay_does_not_extend_a_limit():
    async def body(run):
        await asyncio.sleep(0 if execution.elapsed < SECOND else 40)

        async def sign():
            await run.receive("first")
            await run.receive("second")

        return await expires(LIMITS[0], 60, sign)

    async with started(body) as execution:
        await execution.cluster.advance(seconds=30)
        await execution.send("first")
        await execution.cluster.advance(seconds=35)
        await execution.send("second")
        assert await execution.result() is True


@pytest.mark.parametrize("limit", LIMITS)
@pytest.mark.parametrize("is_answered_late", [False, True])
async def test_a_limit_holds_if_a_skipped_request_changes_its_first_call(limit, is_answered_late):
    async def body(run):
        seen = []

        async def ask():
            await double.aenqueue(1)
            seen.append(await run.receive("answer"))

        async def both():
            await asyncio.gather(ask(), run.receive("other"))

        return [await expires(limit, 60, both), *seen]

    async with started(body) as execution:
        if is_answered_late:
            await execution.cluster.advance(seconds=1)
            await execution.client.pause_queue("default")
            await execution.cluster.advance(seconds=65)
            await execution.send("answer", "late")
            await execution.client.resume_queue("default")
        assert await execution.result() == [True]
        assert execution.elapsed < 70 * SECOND
        unread = ("the task ended without receiving the message 'answer'",)
        assert (await execution.view()).warnings == (unread if is_answered_late else ())


@pytest.mark.parametrize("limit", LIMITS)
async def test_a_limit_expires_again_if_a_skipped_request_changes_its_first_checkpoint(limit):
    async def body(run):
        async def notify():
            await double.aenqueue(1)
            await run.checkpoint("notified", asyncio.sleep, 0)

        async def work():
            await run.checkpoint("slow", asyncio.sleep, 3_600)

        async def both():
            await asyncio.gather(notify(), work())

        has_expired = await expires(limit, 60, both)
        await run.sleep("rest", HOUR)
        return has_expired

    async with started(body) as execution:
        assert await execution.result() is True
        assert not (await execution.view()).warnings


@pytest.mark.parametrize("limit", [timeout, move_on_after])
@pytest.mark.parametrize(
    "names",
    [*permutations(["outer", "inner", "branch"], 2), *permutations(["outer", "inner", "branch"])],
)
async def test_the_same_one_of_nested_limits_expires_if_branches_overtake(limit, names):
    """Only the limits in `names` are set, and the first is the shortest."""

    async def body(run):
        expired = []

        async def limited(name, block):
            if name not in names:
                await block()
            elif await expires(limit, 60 * (1 + names.index(name)), block):
                expired.append(name)

        async def notify():
            await double.aenqueue(1)
            await run.checkpoint("notified", asyncio.sleep, 0)

        async def work():
            await run.checkpoint("slow", asyncio.sleep, 3_600)

        async def both():
            await asyncio.gather(notify(), limited("branch", work))

        await limited("outer", lambda: limited("inner", both))
        await run.sleep("rest", HOUR)
        return expired

    async with started(body) as execution:
        assert await execution.result() == [names[0]]
        assert execution.elapsed < HOUR + 70 * SECOND
        assert not (await execution.view()).warnings


async def test_a_limit_that_a_branch_has_named_leaves_an_inner_one_its_expiry():
    async def body(run):
        async def slow():
            await run.checkpoint("slow", asyncio.sleep, 3_600)

        async def steps():
            await asyncio.gather(run.checkpoint("first", asyncio.sleep, 0))
            inner.append(await expires(LIMITS[0], 60, slow))

        inner = []
        outer = await expires(LIMITS[0], 7_200, steps)
        await run.sleep("rest", HOUR)
        return [outer, *inner]

    async with started(body) as execution:
        assert await execution.result() == [False, True]


async def test_an_outer_limit_does_not_take_the_expiry_of_one_that_a_deploy_removes():
    async def body(run):
        async def slow():
            await run.checkpoint("slow", asyncio.sleep, 3_600)

        async def steps():
            await run.checkpoint("first", asyncio.sleep, 0)
            await (expires(LIMITS[0], 60, slow) if execution.elapsed < MINUTE else slow())

        outer.append(await expires(LIMITS[0], 7_200, steps))
        await run.sleep("rest", HOUR)

    outer = []
    async with started(body) as execution:
        await execution.cluster.advance(hours=2)
        assert outer[0] is False
        assert True not in outer


async def test_a_limit_holds_if_a_deploy_adds_a_checkpoint_before_its_wait():
    async def body(run):
        async def sign():
            if execution.elapsed > MINUTE:
                with run.unchecked():
                    await run.checkpoint("added", asyncio.sleep, 0)
            await run.receive("first")
            await run.receive("second")

        return await expires(LIMITS[0], 3_600, sign)

    async with started(body) as execution:
        await execution.cluster.advance(minutes=30)
        await execution.send("first")
        assert await execution.result()
        assert execution.elapsed < HOUR + MINUTE


async def test_a_slow_replay_does_not_extend_a_limit_that_expires_in_the_worker():
    async def body(run):
        await run.checkpoint("begin", int)
        is_replay = execution.elapsed > SECOND
        await asyncio.sleep(20 * is_replay)

        async def wait():
            await run.sleep("nap", 5 * SECOND)
            await asyncio.gather(run.receive("never"), asyncio.Event().wait())

        return await expires(LIMITS[0], 60, wait)

    async with started(body) as execution:
        assert await execution.result()
        assert execution.elapsed < 62 * SECOND


@pytest.mark.parametrize("limit", LIMITS)
async def test_a_limit_that_has_passed_ends_at_once_in_a_run_that_cannot_suspend(limit):
    @task
    async def body() -> None:
        run, has_ended = current_execution(), asyncio.Event()

        async def wait():
            await expires(limit, 3_600, lambda: run.receive("never"))
            has_ended.set()

        await asyncio.gather(wait(), has_ended.wait())

    async with started(body) as execution:
        await execution.cluster.advance(minutes=30)
        await execution.worker.stop()
        await execution.cluster.advance(minutes=40)
        async with Worker(execution.client, tasks=[body]):
            await execution.result()
        assert execution.elapsed < 71 * MINUTE


@pytest.mark.parametrize("limit", LIMITS[2:4])
@pytest.mark.parametrize("has_expired", [True, False], ids=["has expired", "has passed"])
async def test_a_limit_whose_block_cannot_suspend_does_not_start_over(limit, has_expired):
    @task
    async def body() -> list[str]:
        run, seen = current_execution(), []

        async def slow():
            await asyncio.sleep(90)
            seen.append(await run.checkpoint("slow", str, "slow"))
            await asyncio.Event().wait()

        await expires(limit, 300, lambda: asyncio.gather(run.receive("never"), slow()))
        await run.sleep("pause", MINUTE * has_expired)
        return seen

    async with started(body) as execution:
        await execution.cluster.advance(seconds=310 if has_expired else 100)
        await execution.worker.stop()
        await execution.cluster.advance(minutes=5)
        async with Worker(execution.client, tasks=[body]):
            resumed = execution.elapsed
            assert await execution.result() == ["slow"]
        assert execution.elapsed - resumed < 91 * SECOND


@pytest.mark.parametrize("has_later_limit", [True, False])
async def test_the_replay_of_an_expired_block_may_work_until_another_limit_is_due(has_later_limit):
    async def body(run):
        seen = []

        async def work():
            await asyncio.sleep(10)
            seen.append("worked")
            await asyncio.Event().wait()

        await expires(LIMITS[0], 40, lambda: asyncio.gather(run.receive("never"), work()))
        if has_later_limit:
            return await expires(stored_limit, 60, lambda: run.receive("later"))
        await run.sleep("pause", MINUTE)
        return seen == ["worked"]

    async with started(body) as execution:
        assert await execution.result()
        assert execution.elapsed < (101 if has_later_limit else 141) * SECOND


async def test_a_block_that_cannot_suspend_expires_before_a_later_outcome_in_a_replay():
    async def body(run):
        seen = []

        async def limited():
            waits = run.receive("never"), asyncio.Event().wait()
            await expires(LIMITS[0], 20, lambda: asyncio.gather(*waits))
            seen.append("expired")

        async def nap():
            await run.sleep("nap", MINUTE)
            seen.append("napped")

        await asyncio.gather(limited(), nap())
        return seen

    async with started(body) as execution:
        assert await execution.result() == ["expired", "napped"]


@pytest.mark.parametrize("work_s", [0, 2])
async def test_a_replayed_limit_around_a_passive_scope_waits_only_for_its_branches(work_s):
    """Another branch works meanwhile, so the run as a whole is not at rest."""
    loop, took_s = asyncio.get_running_loop(), []

    async def body(run):
        async def branch(name, seconds):
            with run.scope(name):
                await asyncio.sleep(seconds)
                await run.receive("never")

        async def library():
            with run.scope("library", passive=True):
                async with asyncio.TaskGroup() as group:
                    group.create_task(branch("quick", 0))
                    group.create_task(branch("slow", work_s))
                    await asyncio.Event().wait()

        async def limited():
            began_s = loop.time()
            await expires(timeout, 20, library)
            took_s.append(round(loop.time() - began_s))

        await asyncio.gather(limited(), asyncio.sleep(30))
        await run.sleep("rest", HOUR)

    async with started(body) as execution:
        await execution.result()
    assert took_s == [20, work_s]
