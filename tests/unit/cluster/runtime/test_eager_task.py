"""Eager tasks: how they wait, end and are cancelled."""

import asyncio
from collections.abc import Coroutine
from typing import Any

import pytest

from timeball.cluster.runtime.eager_task import EagerTask, shielded


class Run:
    """One coroutine and its outcome."""

    def __init__(self, coroutine: Coroutine[Any, None, None]) -> None:
        self.ended = 0
        self.eager = EagerTask(coroutine, self._end)
        self.eager.start()

    def _end(self) -> None:
        self.ended += 1


async def run_loop(count: int) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


async def test_eager_task_that_never_awaits_finishes_synchronously() -> None:
    async def work() -> None:
        done.append(1)

    done: list[int] = []
    assert Run(work()).ended == len(done) == 1


async def test_eager_task_resumes_in_the_loop_iteration_after_its_future_is_done() -> None:
    async def work() -> None:
        seen.append(await first)
        await asyncio.sleep(0)
        try:
            await second
        except OSError:
            seen.append(2)

    seen: list[int] = []
    first: asyncio.Future[int] = asyncio.get_running_loop().create_future()
    second: asyncio.Future[int] = asyncio.get_running_loop().create_future()
    run = Run(work())
    await run_loop(3)
    assert not seen
    first.set_result(1)
    second.set_exception(OSError())
    assert not seen
    await run_loop(1)
    assert seen == [1]
    assert not run.ended
    await run_loop(2)
    assert seen == [1, 2]
    assert run.ended == 1


@pytest.mark.parametrize("answered", [False, True])
async def test_eager_task_is_cancelled_even_if_its_future_is_already_done(answered: bool) -> None:
    async def work() -> None:
        try:
            await answer
        except asyncio.CancelledError:
            seen.append(answer.cancelled())
            raise

    seen: list[bool] = []
    answer: asyncio.Future[int] = asyncio.get_running_loop().create_future()
    run = Run(work())
    if answered:
        answer.set_result(1)
    run.eager.cancel()
    assert not seen, "nothing runs within the call to cancel"
    await run_loop(1)
    assert seen == [not answered]
    assert run.ended == 1


async def test_eager_task_cancelled_while_yielding_does_not_resume() -> None:
    async def work() -> None:
        await asyncio.sleep(0)
        raise AssertionError("cancelled before")

    run = Run(work())
    run.eager.cancel()
    await run_loop(1)
    assert run.ended == 1


async def test_eager_task_that_cancels_itself_is_cancelled_at_its_next_await() -> None:
    async def work() -> None:
        await asyncio.sleep(0)
        run.eager.cancel()
        await answer

    answer: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    run = Run(work())
    await run_loop(3)
    assert answer.cancelled()
    assert run.ended == 1


async def test_cancelled_eager_task_waits_for_the_task_that_it_awaits() -> None:
    async def child() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            cleaned.append(run.ended)

    async def work() -> None:
        await task

    cleaned: list[int] = []
    task = asyncio.get_running_loop().create_task(child())
    run = Run(work())
    await run_loop(1)
    run.eager.cancel()
    await run_loop(4)
    assert cleaned == [0], "it was still waiting"
    assert run.ended == 1


async def test_exception_ends_an_eager_task_and_is_raised() -> None:
    async def work() -> None:
        raise OSError("a defect")

    ended: list[int] = []
    eager = EagerTask(work(), lambda: ended.append(1))
    with pytest.raises(OSError, match="a defect"):
        eager.start()
    assert ended == [1]


async def test_a_shielded_future_that_fails_after_its_caller_has_left_is_not_logged() -> None:
    loop, logged = asyncio.get_running_loop(), []
    loop.set_exception_handler(lambda _, details: logged.append(details["message"]))
    inner = loop.create_future()
    shielded(inner).cancel()
    await run_loop(2)
    inner.set_exception(OSError())  # raises if it was cancelled too
    await run_loop(2)
    del inner
    assert logged == []
