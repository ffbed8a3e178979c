"""What the reader of a parent's stream gets of the items that its children write."""

import asyncio
import contextlib
from datetime import timedelta

import pytest

from support.tasks.stream_reading import emit, follow, surviving, write
from timeball.client import (
    ChildFailed,
    Discard,
    NonRetryable,
    Retry,
    TooLarge,
    current_execution,
    task,
)
from timeball.client.testing import ImmediateCluster, VirtualCluster

MINUTE = timedelta(minutes=1)
OUT = ["out"]


@task(retry=Retry(max_attempts=3))
async def speaker(script: str) -> None:
    """Write each letter. "." is a checkpoint, "_" a wait, "?" a first failure, "!" the last."""
    run = current_execution()
    for place, letter in enumerate(script):
        if letter == ".":
            await run.checkpoint(f"keep {place}", emit)
        elif letter == "_":
            await run.sleep(f"wait {place}", MINUTE)
        elif letter == "?":
            await emit(*"x" * (run.attempt == 1), fail=run.attempt == 1)
        elif letter == "!":
            raise NonRetryable("no")
        else:
            await emit(letter)
    run.write("private", script)


@task
async def relay(script: str) -> None:
    await current_execution().call("speak", speaker.step(script), streams={"out": "middle"})


async def follow_children(body):
    return await follow(body, tasks=[speaker, relay])


async def test_a_childs_items_appear_between_those_of_its_suspended_parent():
    async def body(run, _):
        write("<")
        await run.call("child", speaker.step("a_b"), streams=OUT)
        write(">")
        await run.call("quiet", speaker.step("c"))

    assert await follow_children(body) == list("<ab>")


async def test_a_childs_retry_discards_its_items_in_all_ancestors():
    async def body(run, _):
        write("<")
        await run.call("child", relay.step("a.?b"), streams={"middle": "out"})

    entries = await follow_children(body)
    assert (entries[:3], surviving(entries)) == (list("<ax"), list("<ab"))


async def test_a_parents_retry_discards_its_own_items_and_keeps_those_of_its_child():
    async def beside(is_first):
        await asyncio.sleep(1.5)
        await emit(*"x" * is_first)
        await emit(fail=is_first)

    async def body(run, is_first):
        async with asyncio.TaskGroup() as group:
            group.create_task(run.call("child", speaker.step("abcde"), streams=OUT))
            group.create_task(beside(is_first))

    entries = await follow_children(body)
    assert "x" in entries
    assert surviving(entries) == list("abcde")


async def test_concurrent_children_keep_their_own_order():
    async def body(run, _):
        scripts = ["a.?bc", "123_4"]
        await asyncio.gather(*(run.call(one, speaker.step(one), streams=OUT) for one in scripts))

    items = surviving(await follow_children(body))
    assert sorted(items, key=str.isdigit) == list("abc1234")


@pytest.mark.parametrize("how", ["fails", "loses", "times out"])
async def test_the_items_of_a_child_whose_result_is_not_used_are_discarded(how):
    async def body(run, _):
        call = run.call("child", speaker.step("x.!" if how == "fails" else "x_y"), streams=OUT)
        with contextlib.suppress(ChildFailed, TimeoutError):
            if how == "loses":
                await run.first(call, run.sleep("limit", MINUTE / 2))
            else:
                await asyncio.wait_for(call, 30)
        await run.checkpoint("fallback", emit, "a")
        await run.sleep("pause", 5 * MINUTE)

    assert await follow_children(body) == ["x", Discard(0), "a"]


async def test_a_replayed_parent_gets_what_its_children_wrote_while_it_was_dead():
    is_broken = True

    async def fragile():
        await emit()
        if is_broken:
            raise NonRetryable("no")

    @task
    async def parent() -> None:
        run = current_execution()
        child = run.call("child", speaker.step("ab.?cd"), streams=OUT)
        await asyncio.gather(child, run.checkpoint("fragile", fragile))

    async with VirtualCluster(tasks=[parent, speaker]) as cluster:
        job = await parent.submit(cluster.client())
        reader = job.stream("out")
        entries = [entry async for entry in reader]
        assert 0 < len(entries) < 4
        await cluster.advance(seconds=12)
        is_broken = False
        await cluster.client().replay([job.id])
        entries += [entry async for entry in reader]
        assert surviving(entries) == list("abcd")


async def test_children_that_fill_their_parents_streams_fail_its_readers_but_no_job():
    @task
    async def loud() -> None:
        for _ in range(5):
            await emit("x" * 1_000_000)

    @task
    async def parent() -> str:
        for name in "ab":
            await current_execution().call(name, loud.step(), streams=OUT)
        return "paid for"

    async with VirtualCluster(tasks=[parent, loud]) as cluster:
        job = await parent.submit(cluster.client())
        assert await job.result() == "paid for"
        with pytest.raises(TooLarge):
            _ = [item async for item in job.stream("out")]


def test_a_plain_task_shares_a_stream_of_a_plain_child():
    @task
    def child() -> None:
        write("a")

    @task
    def parent() -> None:
        current_execution().sync.call("child", child.step(), streams=OUT)

    with ImmediateCluster(tasks=[parent, child]):
        assert list(parent.enqueue().stream("out")) == ["a"]


@pytest.mark.parametrize(
    ("streams", "message"),
    [("out", "list of names"), (["a/b"], "name of a stream"), ({"a": "c", "b": "c"}, "its own")],
)
async def test_bad_names_are_refused_at_the_call(streams, message):
    async def body(run, _):
        with pytest.raises((TypeError, ValueError), match=message):
            run.call("child", speaker.step("a"), streams=streams)
        write("fine")

    assert await follow_children(body) == ["fine"]
