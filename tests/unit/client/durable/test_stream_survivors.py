"""A stream has what surviving calls wrote, and a replay drops only repeats."""

import asyncio
import contextlib
import contextvars
import gc
import itertools
import threading
import weakref
from datetime import timedelta

import pytest

from support.tasks.stream_reading import emit, follow, surviving, write
from timeball.client import Discard, Retry, Worker, current_execution, task
from timeball.client.testing import VirtualCluster

MINUTE = timedelta(minutes=1)


def relaying(steps, runs):
    async def body(run, _):
        runs.append(None)
        tokens, loop = asyncio.Queue(), asyncio.get_running_loop()

        def step(text):
            for token in text:
                loop.call_soon_threadsafe(tokens.put_nowait, token)

        def in_thread(name, text):
            run.sync.checkpoint(name, step, text)
            loop.call_soon_threadsafe(tokens.put_nowait, None)

        async def pause(name):
            await run.sleep(name, MINUTE)

        for number, text in enumerate(steps.split()):
            running = asyncio.create_task(asyncio.to_thread(in_thread, f"step {number}", text))
            while token := await tokens.get():
                write(token)
            await running
            await asyncio.create_task(pause(f"approval {number}"))

    return body


@pytest.mark.parametrize("steps", ["abc vwxyz", "abc v", "abc abxyz", "abc cba", "abc ab", "a b a"])
async def test_the_relayed_tokens_of_a_later_step_are_not_taken_for_repeats(steps):
    assert await follow(relaying(steps, runs := [])) == list(steps.replace(" ", ""))
    assert len(runs) > len(steps.split())


@pytest.mark.parametrize(("steps", "expected"), [("ab ab", "ab"), ("ab abc", "abc")])
async def test_relayed_tokens_that_equal_all_stored_ones_get_a_warning(steps, expected):
    assert await follow(relaying(steps, []), warns=True) == list(expected)


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [("abc", "vwxyz", "abcvwxyz"), ("ab", "xab", "abx"), ("abc", "cab", "abc")],
)
async def test_a_replay_adds_the_items_that_earlier_runs_have_not_written(first, second, expected):
    async def body(run, is_first):
        write(*first if is_first else second)
        await run.sleep("pause", MINUTE)

    assert await follow(body) == list(expected)


async def test_an_item_with_a_timestamp_is_not_repeated_but_gets_a_warning():
    clock = itertools.count()

    async def body(run, _):
        write("begin", {"at": next(clock)})
        await run.sleep("pause", MINUTE)
        await run.checkpoint("one", emit, "a")
        await run.sleep("pause", MINUTE)

    assert await follow(body, warns=True) == ["begin", {"at": 0}, "a"]


async def test_branches_that_write_in_another_order_after_a_failure_lose_no_item():
    async def report(item, seconds):
        await asyncio.sleep(seconds)
        write(item)

    async def body(run, is_first):
        async def keep():
            await run.checkpoint("keep", asyncio.sleep, 2)
            await emit(fail=is_first)

        async with asyncio.TaskGroup() as group:
            group.create_task(report("a", 1 if is_first else 2))
            group.create_task(report("b", 10 if is_first else 1))
            group.create_task(keep())

    assert await follow(body) == ["a", "b"]


async def test_a_slow_branch_does_not_repeat_its_items_beside_a_function():
    async def slow():
        await asyncio.sleep(2)
        write("a", "b")

    async def steps(run):
        for number in range(3):
            await run.checkpoint(f"step {number}", asyncio.sleep, 5)
            await run.sleep(f"pause {number}", MINUTE)

    async def body(run, _):
        await asyncio.gather(slow(), steps(run))

    assert await follow(body) == ["a", "b"]


async def test_the_thread_of_a_call_that_timed_out_adds_nothing():
    is_retried, threads = threading.Event(), []

    async def ask():
        if not threads:
            write("No")
            threads.append(threading.Thread(target=contextvars.copy_context().run, args=(late,)))
            threads[0].start()
            await asyncio.sleep(600)
        write("The answer")
        is_retried.set()
        threads[0].join()
        write("is yes")

    def late():
        is_retried.wait(30)
        write("it is not")

    async def body(run, _):
        try:
            await asyncio.wait_for(run.checkpoint("ask", ask), 5)
        except TimeoutError:
            await run.checkpoint("ask", ask)

    assert await follow(body) == ["No", Discard(0), "The answer", "is yes"]


@pytest.mark.parametrize("failure", ["raises", "times out"])
@pytest.mark.parametrize("reaction", ["checkpoint", "write", "return"])
async def test_the_items_of_a_failed_call_are_discarded_when_the_task_goes_on(failure, reaction):
    async def ask():
        await emit("x", fail=failure == "raises")
        await asyncio.sleep(600)

    async def body(run, _):
        write("a")
        try:
            await asyncio.wait_for(run.checkpoint("ask", ask), 5)
        except RuntimeError, TimeoutError:
            if reaction == "checkpoint":
                await run.checkpoint("fallback", emit, "b")
            elif reaction == "write":
                write("b")

    assert await follow(body) == ["a", "x", Discard(1), *"b" * (reaction != "return")]


@pytest.mark.parametrize("is_handled", [True, False])
async def test_the_items_of_a_failed_call_stay_only_if_the_job_dies(
    is_handled,
):
    @task(retry=Retry(max_attempts=1))
    async def writer() -> None:
        run = current_execution()
        with contextlib.suppress(*[RuntimeError] * is_handled):
            await run.checkpoint("ask", emit, "x", fail=True)
        await run.receive("approval")

    async with VirtualCluster(tasks=[writer]) as cluster:
        job = await writer.submit(cluster.client())
        await cluster.advance(seconds=30)
        assert [item async for item in job.stream("out", follow=False)] == ["x"] * (not is_handled)


async def test_a_function_that_runs_again_discards_what_another_checkpoint_has_kept():
    async def slow(is_first):
        await emit("x" if is_first else "a")
        await emit(fail=is_first)

    async def body(run, is_first):
        await asyncio.gather(run.checkpoint("slow", slow, is_first), run.checkpoint("quick", emit))

    assert await follow(body) == ["x", Discard(0), "a"]


async def test_the_items_of_a_call_that_the_next_attempt_does_not_make_are_discarded():
    async def slow():
        await emit("x")
        await emit(fail=True)

    async def body(run, is_first):
        quick = run.checkpoint("quick", emit, "a")
        await asyncio.gather(quick, *[run.checkpoint("slow", slow) for _ in range(is_first)])

    assert surviving(await follow(body)) == ["a"]


async def test_a_run_does_not_keep_the_arguments_of_its_finished_checkpoints():
    class Page:
        pass

    async def size(_page):
        return 1

    @task
    async def crawl() -> int:
        alive = weakref.WeakSet()
        for number in range(20):
            alive.add(page := Page())
            await current_execution().checkpoint(f"page {number}", size, page)
        gc.collect()
        return len(alive)

    async with VirtualCluster() as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[crawl]):
            assert await (await crawl.submit(client)).result(wait_ms=60_000) <= 2
