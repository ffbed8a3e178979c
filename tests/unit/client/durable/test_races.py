"""Races between durable calls, whose winners every replay keeps."""

import asyncio
from collections import Counter
from datetime import timedelta

import pytest

from support.tasks.replays import HOUR, MINUTE, result_of, started
from support.tasks.time_limits import expires, stored_limit, wrapped_timeout
from timeball.client import (
    ChildFailed,
    Client,
    LeaseLost,
    NonRetryable,
    TaskFailed,
    Unavailable,
    current_execution,
    task,
)
from timeball.client.durable.replay import recorded_order

SECOND = timedelta(seconds=1)


async def after(seconds: float, value: str) -> str:
    await asyncio.sleep(seconds)
    return value


async def decline() -> None:
    raise ValueError("declined")


@task
async def napper(seconds: int) -> str:
    await current_execution().sleep("nap", seconds * SECOND)
    return "child"


async def order_of(**calls):
    """Return the names of the calls as `asyncio.wait` yields them, each time as a sorted list."""
    names = {asyncio.create_task(call): name for name, call in calls.items()}
    pending, seen = set(names), []
    while pending:
        done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        seen += [sorted(names[each] for each in done)]
        for each in done:
            each.exception()
    return seen


async def in_every_run(race, *others, send=()):
    """Run a race, and replay it twice. Return what it gave, which must be the same each time."""
    seen = []

    async def body(run):
        seen.append(await race(run))
        await run.sleep("first pause", HOUR)
        await run.sleep("second pause", HOUR)

    async with started(body, *others) as execution:
        for seconds, name in send:
            await execution.cluster.advance(seconds=seconds)
            await execution.send(name, name)
        await execution.result()
        assert not (await execution.view()).warnings
    assert seen == [seen[0]] * 3
    return seen[0]


async def test_checkpoints_that_end_in_one_millisecond_come_one_at_a_time():
    async def race(run):
        return await order_of(**{x: run.checkpoint(x, after, 0, x) for x in "abc"})

    assert await in_every_run(race) == [["a"], ["b"], ["c"]]


async def test_as_completed_keeps_the_order_of_its_first_run():
    async def race(run):
        calls = [run.checkpoint(x, after, n / 100, x) for x, n in {"a": 3, "b": 1, "c": 2}.items()]
        return [await each for each in asyncio.as_completed(calls)]

    assert await in_every_run(race) == ["b", "c", "a"]


async def test_every_kind_of_outcome_keeps_its_place():
    async def race(run):
        return await order_of(
            child=run.call("child", napper.step(20)),
            first=run.first(run.receive("never"), run.sleep("limit", 30 * SECOND)),
            message=run.receive("go"),
            short=run.sleep("short", SECOND),
            value=run.checkpoint("value", after, 2, ""),
        )

    seen = await in_every_run(race, napper, send=[(10, "go")])
    assert seen == [["short"], ["value"], ["message"], ["child"], ["first"]]


async def test_an_error_that_has_won_wins_again():
    async def race(run):
        return await order_of(
            value=run.checkpoint("value", after, 1, ""), error=run.checkpoint("error", decline)
        )

    assert await in_every_run(race) == [["error"], ["value"]]


async def test_a_message_that_was_stored_first_but_seen_second_stays_second():
    async def race(run):
        early, late = run.checkpoint("early", after, 0.09, ""), run.checkpoint("late", after, 2, "")
        return await order_of(go=run.receive("go"), early=early, late=late)

    assert await in_every_run(race, send=[(0.05, "go")]) == [["early"], ["go"], ["late"]]


async def test_a_time_limit_keeps_its_place_before_a_message_that_was_stored_first():
    async def race(run):
        limit = expires(wrapped_timeout, 0.1, lambda: run.receive("never"))
        busy = run.checkpoint("busy", after, 1, "")
        return await order_of(go=run.receive("go"), limit=limit, busy=busy)

    assert await in_every_run(race, send=[(0.05, "go")]) == [["limit"], ["go"], ["busy"]]


async def test_of_two_messages_during_a_suspension_the_earlier_wins_and_the_other_is_kept():
    async def body(run):
        waits = [asyncio.create_task(run.receive(name, str)) for name in ("approve", "reject")]
        (winner,), (loser,) = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        loser.cancel()
        await run.sleep("pause", HOUR)
        return [winner.result(), await run.receive("approve", str)]

    async with started(body) as execution:
        await execution.cluster.advance(seconds=1)
        await execution.client.pause_queue("default")
        for name in ("reject", "approve"):
            await execution.cluster.advance(seconds=0.01)
            await execution.send(name, name)
        await execution.client.resume_queue("default")
        assert await execution.result() == ["reject", "approve"]


async def test_a_value_whose_acknowledgement_was_lost_stays_behind_a_later_one(monkeypatch):
    write, lost = Client.write_checkpoints, []

    async def losing_once(client, items, **options):
        results = await write(client, items, **options)
        if items[0].name == "a" and not lost:
            lost.append(1)
            raise Unavailable("the response was lost")
        return results

    async def race(run):
        a, b = run.checkpoint("a", after, 1, ""), run.checkpoint("b", after, 1.001, "")
        return await order_of(a=a, b=b)

    monkeypatch.setattr(Client, "write_checkpoints", losing_once)
    assert await in_every_run(race) == [["b"], ["a"]]


async def test_a_replay_waits_for_a_branch_that_reaches_its_call_late():
    async def race(run):
        async def prepared():
            await asyncio.sleep(1)
            await run.checkpoint("fast", after, 0, "")

        return await order_of(fast=prepared(), slow=run.checkpoint("slow", after, 2, ""))

    assert await in_every_run(race) == [["fast"], ["slow"]]


@pytest.mark.parametrize("limit_s", [2, 600])
@pytest.mark.parametrize("rests", [True, False])
async def test_a_replay_gives_up_on_a_removed_call_before_a_time_limit(rests, limit_s):
    is_deployed, took = [], []

    async def body(run):
        began, seen = asyncio.get_running_loop().time(), asyncio.Event()

        async def kept():
            async with asyncio.timeout(limit_s):
                await run.checkpoint("kept", after, 1, "")
            took.append(asyncio.get_running_loop().time() - began)
            seen.set()

        if not is_deployed:
            with run.unchecked():
                other = run.checkpoint("removed", after, 0, "")
        else:
            other = asyncio.sleep(0) if rests else seen.wait()
        await asyncio.gather(kept(), other)
        is_deployed.append(True)
        await run.sleep("pause", HOUR)

    async with started(body) as execution:
        await execution.result()
        warnings = " ".join((await execution.view()).warnings)
    assert "has not reached 'removed', whose outcome came before that of 'kept'" in warnings
    assert took[1] == pytest.approx(0 if rests else min(limit_s / 2, 60), abs=0.01)


async def test_a_rejected_request_does_not_change_the_winner_after_a_deploy():
    """The replay has given up on the removed call, and has the answer of a patch to store."""
    orders = []

    async def body(run):
        async def answer():
            await (await run.receive_request("question", str)).reply("yes")

        if orders:
            await run.patched("new code")
        with run.unchecked():
            other = asyncio.sleep(10) if orders else run.checkpoint("removed", after, 0, "")
        race = order_of(asked=answer(), slow=run.checkpoint("slow", after, 2, ""))
        orders.append((await asyncio.gather(other, race))[1])
        await run.sleep("pause", HOUR)

    async with started(body) as execution:
        await execution.cluster.advance(seconds=1)
        await execution.job.send_message("question", 7, message_id="wrong type")
        await execution.job.send_message("question", "ready?", message_id="right type")
        await execution.result()
    assert orders == [[["asked"], ["slow"]]] * 2


async def test_a_dead_letter_tries_its_failed_child_again_although_the_order_was_stored():
    runs = Counter()

    @task
    async def flaky() -> None:
        runs["child"] += 1
        if runs["child"] == 1:
            raise NonRetryable("not yet")

    async def body(run):
        calls = run.call("flaky", flaky.step()), run.sleep("nap", MINUTE)
        first, second = map(asyncio.create_task, calls)
        await asyncio.wait([first])
        run.write("log", "it has ended")
        await second
        await first

    async with started(body, flaky) as execution:
        with pytest.raises(TaskFailed, match=ChildFailed.__name__):
            await execution.result()
        await execution.client.replay([execution.job.execution_id])
        await execution.result()


@pytest.mark.slow
async def test_a_race_in_the_event_loop_of_a_plain_task_keeps_its_winner():
    seen = []

    async def race(run):
        a, b = run.checkpoint("a", after, 0.05, ""), run.checkpoint("b", after, 0, "")
        seen.append(await order_of(a=a, b=b))
        await run.sleep("pause", HOUR)

    @task
    def plain() -> None:
        asyncio.run(race(current_execution()))

    await result_of(plain)
    assert seen[0] == seen[1]
    assert sorted(seen[0]) == [["a"], ["b"]]


@pytest.fixture
def writes(monkeypatch):
    """The names of all checkpoints that are written."""
    names, write = [], Client.write_checkpoints

    async def counting(client, items, **options):
        names.extend(item.name for item in items)
        return await write(client, items, **options)

    monkeypatch.setattr(Client, "write_checkpoints", counting)
    return names


@pytest.mark.slow
@pytest.mark.parametrize("at_once", [100, 1_000])
async def test_a_thousand_concurrent_checkpoints_store_their_order_in_one_write(at_once, writes):
    async def body(run):
        limit = asyncio.Semaphore(at_once)

        async def one(n):
            async with limit:
                await run.checkpoint(f"step {n}", after, n * 7 % 100 / 1_000, "")

        await asyncio.gather(*map(one, range(1_000)))
        await run.checkpoint("last", after, 0, "")

    await result_of(body)
    assert [name for name in writes if name.startswith("$order")] == ["$order"]
    assert len(writes) <= 1.2 * 1_001


async def test_calls_that_never_overlap_store_no_order(writes):
    async def body(run):
        await asyncio.create_task(run.checkpoint("a", after, 0, ""))
        await asyncio.create_task(run.sleep("b", HOUR))
        await run.checkpoint("c", after, 0, "")

    await result_of(body)
    assert writes == ["a", "b", "c"]


async def test_a_large_table_keeps_its_order_in_few_checkpoints(monkeypatch):
    async def race(run):
        async def steps(n):
            await run.sleep(f"nap {n}", (20 - n) * MINUTE)
            return await run.checkpoint(f"step {n}", after, 0, str(n))

        with run.scope("all", passive=True):
            seen = [await each for each in asyncio.as_completed(map(steps, range(20)))]
        return seen, sum(name.startswith("$order-") for name in run.durable._table.stored) <= 1

    monkeypatch.setattr(recorded_order, "MAX_CHECKPOINTS", 100)
    assert await in_every_run(race) == ([str(n) for n in reversed(range(20))], True)


async def test_a_table_without_an_order_replays_by_the_time_of_the_cluster(monkeypatch):
    """An earlier release has stored these values. It did not wait for work outside checkpoints."""
    seen = []

    async def body(run):
        async def prepared():
            await asyncio.sleep(1)
            return await run.checkpoint("a", after, 0, "a")

        b, c = run.checkpoint("b", after, 3, "b"), run.checkpoint("c", after, 2, "c")
        seen.append([await each for each in asyncio.as_completed([prepared(), b, c])])
        await run.sleep("first pause", HOUR)
        await run.sleep("second pause", HOUR)

    with monkeypatch.context() as earlier:
        earlier.setattr(recorded_order.RecordedOrder, "begin", lambda *_: None)
        async with started(body) as execution:
            await execution.cluster.advance(minutes=1)
            earlier.undo()
            await execution.result()
            assert not (await execution.view()).warnings
    assert seen == [["a", "c", "b"], ["c", "b", "a"], ["c", "b", "a"]]


async def beside_an_event(branch):
    """Run a branch in a way that keeps the run from suspending."""
    has_ended = asyncio.Event()

    async def watched():
        result = await branch
        has_ended.set()
        return result

    return (await asyncio.gather(watched(), has_ended.wait()))[0]


@pytest.mark.parametrize("limit", [wrapped_timeout, stored_limit])
@pytest.mark.parametrize("has_sibling", [False, True])
async def test_a_replay_that_cannot_suspend_gives_up_on_a_removed_time_limit(limit, has_sibling):
    took = []

    async def body(run):
        async def slow():
            step = asyncio.create_task(run.checkpoint("slow", after, 20, "made"))
            if not took:
                await expires(limit, 10, lambda: asyncio.shield(step))
            return await step

        began = execution.elapsed
        others = [run.checkpoint("later", after, 30, "")] if has_sibling else []
        result, *_ = await asyncio.gather(beside_an_event(slow()), *others)
        took.append(execution.elapsed - began)
        await run.sleep("pause", HOUR)
        return result

    async with started(body) as execution:
        assert await execution.job.result(wait=HOUR + 4 * MINUTE) == "made"
        warnings = " ".join((await execution.view()).warnings)
    assert "has not reached the time limit that had expired during 'slow'" in warnings
    assert took[1] < 61 * SECOND


@pytest.mark.parametrize("limit", [wrapped_timeout, stored_limit])
@pytest.mark.parametrize("rests", [True, False])
async def test_a_call_that_a_removed_time_limit_had_cancelled_fails_the_replay(limit, rests):
    async def body(run):
        async def wait():
            if execution.elapsed > HOUR:
                return await run.receive("never")
            return await expires(limit, 10, lambda: run.receive("never"))

        await (wait() if rests else beside_an_event(wait()))
        await run.sleep("pause", HOUR)

    async with started(body) as execution:
        with pytest.raises(TaskFailed, match="'never' was cancelled and the task went on"):
            await execution.job.result(wait=HOUR + 5 * MINUTE)


async def test_a_replay_waits_for_slow_work_that_cancels_a_call_before_a_time_limit():
    async def body(run):
        waiting = asyncio.create_task(run.receive("unwanted"))
        await asyncio.sleep(100)
        waiting.cancel()
        await asyncio.wait([waiting])
        await expires(wrapped_timeout, 10, lambda: run.checkpoint("slow", after, 20, ""))
        await run.sleep("pause", HOUR)

    async with started(body) as execution:
        await execution.result()
        assert not (await execution.view()).warnings


async def test_a_shielded_call_that_waits_for_its_turn_ends_when_the_lease_is_lost():
    shielded = []

    async def body(run):
        async def second():
            await run.sleep("second", MINUTE)

        shielded.append(asyncio.create_task(second()))
        if len(shielded) == 2:
            await asyncio.sleep(0)
            run.lose("its lease has expired")
        else:
            await run.checkpoint("first", after, 1, "first")
        await asyncio.shield(shielded[-1])

    async with started(body):
        await asyncio.sleep(61)
        assert isinstance(shielded[1].exception(), LeaseLost)
