"""A replay whose calls differ from the stored ones, after its data or its code has changed."""

import asyncio
import uuid
from dataclasses import dataclass
from datetime import UTC, date, datetime
from functools import partial

import pytest

from support.tasks.durable import double
from support.tasks.replays import HOUR, result_of, started
from timeball.client import TaskFailed


@dataclass
class User:
    name: str
    seen: datetime | None = None


def paying(names, failing, form):
    """Return a loop over those who are unpaid, in which one payment fails once."""
    unpaid, failures = list(names), [failing]

    async def pay(who) -> str:
        name = getattr(who, "name", who)
        if name in failures:
            raise ConnectionError(failures.pop())
        unpaid.remove(name)
        return f"receipt of {name}"

    async def body(run):
        calls = {
            "argument": lambda who: run.checkpoint("pay", pay, who),
            "keyword": lambda who: run.checkpoint("pay", pay, who=User(who)),
            "partial": lambda who: run.checkpoint("pay", partial(pay, who)),
            "lambda": lambda who: run.checkpoint("pay", lambda: pay(who)),
            "named": lambda who: run.checkpoint(f"pay {who}", pay, who),
        }
        return {who: await calls[form](who) for who in list(unpaid)}

    return body


@pytest.mark.parametrize("form", ["argument", "keyword", "partial", "lambda"])
async def test_a_loop_over_changed_items_does_not_get_the_values_of_others(form):
    with pytest.raises(TaskFailed, match="'pay' with other arguments") as raised:
        await result_of(paying(["ann", "bob", "eve", "joe"], "eve", form))
    assert raised.value.error_type == "CheckpointMismatch"


async def test_a_loop_that_has_lost_the_first_of_two_items_fails_too():
    with pytest.raises(TaskFailed, match="'pay' with other arguments"):
        await result_of(paying(["ann", "bob"], "bob", "argument"))


async def test_a_loop_that_was_interrupted_in_its_second_item_fails_too():
    unpaid = ["ann", "bob"]

    async def pay(who: str) -> None:
        await asyncio.sleep(600 if who == "bob" else 0)
        unpaid.remove(who)

    async def body(run):
        for who in unpaid.copy():
            await run.checkpoint("pay", pay, who)

    with pytest.raises(TaskFailed, match="'pay' with other arguments"):
        await result_of(body, timeout_ms=60_000)


def paying_with_keys(*versions):
    """Return a loop whose items change after the payment of bob has failed."""

    async def body(run):
        async def pay(who: str) -> str:
            key = run.checkpoint_key
            if who == "bob":
                raise ConnectionError(key)
            return key

        return [await run.checkpoint("pay", pay, who) for who in versions[run.attempt > 1]]

    return body


async def test_an_item_does_not_get_the_key_of_one_that_has_failed():
    with pytest.raises(TaskFailed, match="'pay#2' with other arguments"):
        await result_of(paying_with_keys(["ann", "bob"], ["ann", "eve"]))


async def test_the_only_item_does_not_get_the_key_of_one_that_has_failed_either():
    with pytest.raises(TaskFailed, match="'pay' with other arguments"):
        await result_of(paying_with_keys(["bob"], ["eve"]))


async def test_a_loop_that_names_its_items_must_not_lose_one():
    with pytest.raises(TaskFailed, match="without repeating the stored step 'pay ann'"):
        await result_of(paying(["ann", "eve"], "eve", "named"))


@pytest.mark.parametrize("before", [[1], [1, 2]])
async def test_children_of_a_list_that_a_deploy_has_changed_are_not_mixed_up(before):
    versions = [before] * (len(before) + 1)

    async def body(run):
        items = versions.pop() if versions else [2, 3]
        results = [await run.call("double", double.step(n)) for n in items]
        await run.sleep("pause", HOUR)
        return results

    with pytest.raises(TaskFailed, match="'double' with other arguments"):
        await result_of(body)


async def test_times_floats_objects_and_unchecked_calls_may_differ():
    runs, cyclic = [], []
    cyclic.append(cyclic)

    async def echo(n: int, *_: object, **__: object) -> int:
        return n

    async def body(run):
        runs.append(len(runs) + 1)
        now, values = datetime(2026, 1, runs[-1], tzinfo=UTC), []
        others = now, now.isoformat(), date(2026, 1, runs[-1]), runs[-1] / 3, asyncio.Lock()
        keys = dict.fromkeys("ab" if runs[-1] == 1 else "ba")
        for n in range(2):
            values.append(await run.checkpoint("a", echo, n, *others, User("x", now), keys, cyclic))
            with run.unchecked():
                values.append(await run.checkpoint("b", echo, n, request_id=uuid.uuid4()))
        await run.sleep("pause", HOUR)
        return values

    async with started(body) as execution:
        assert await execution.result() == [0, 0, 1, 1]
        assert not (await execution.view()).warnings


def test_the_hash_of_a_call_is_the_same_in_every_release():
    from timeball.client.values.hashes import hash_of, inputs_of_call

    assert (
        hash_of(*inputs_of_call(max, ("ann", 1, {2, 3}, User("bob")), {"key": None}))
        == 259335018071516
    )
