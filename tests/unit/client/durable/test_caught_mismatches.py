"""A mismatch fails its attempt before any new effect, whatever the task does with the error."""

import asyncio
import linecache
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta

import pytest

from support.tasks.replays import HOUR, result_of, started
from timeball.client import NonRetryable, Retry, TaskFailed, current_execution, task

MAILS = []


@task
async def mail(text: str) -> None:
    MAILS.append(text)


async def old_quote() -> str:
    return "ten"


async def new_quote() -> int:
    return 10


def deployed(new_code):
    """Return a task that stores a quote, and resumes with `new_code`."""
    MAILS.clear()

    @task(retry=Retry(max_attempts=2, initial_ms=10, max_ms=10))
    async def order() -> None:
        if (run := current_execution()).delivery.durable is None:
            await run.checkpoint("quote", old_quote)
            await run.sleep("pause", HOUR)
        await new_code(run)

    return order


async def give_up(_run):
    raise NonRetryable("no quote")


async def write(run):
    run.write("news", "no quote")


FALLBACKS = {
    "checkpoint": lambda run: run.checkpoint("mail", mail.function, "no quote"),
    "enqueue": lambda _: mail.aenqueue("no quote"),
    "message": lambda run: run.client.send_message(run.execution_id, "no quote"),
    "stream": write,
    "patch": lambda run: run.patched("no quote"),
    "other error": give_up,
}


@pytest.mark.parametrize("fallback", FALLBACKS)
async def test_a_fallback_neither_runs_nor_hides_the_mismatch(fallback):
    async def new_code(run):
        with suppress(Exception):
            await run.checkpoint("quote", new_quote)
        await FALLBACKS[fallback](run)

    async with started(deployed(new_code), mail) as execution:
        await execution.cluster.advance(hours=2)
        view = await execution.view()
    assert [x.error_type for x in view.attempts if x.error_type] == ["CheckpointMismatch"] * 2
    assert (MAILS, view.unread_messages, view.streams) == ([], 0, None)


async def test_hooks_get_the_mismatch_and_may_enqueue():
    async def new_code(run):
        with suppress(Exception):
            await run.checkpoint("quote", new_quote)
        await give_up(run)

    order = deployed(new_code)

    @order.on_failure
    async def alert(run):
        await mail.aenqueue(f"{type(run.error).__name__} in attempt {run.context.attempt}")

    async with started(order, mail) as execution:
        await execution.cluster.advance(hours=2)
    assert MAILS == ["CheckpointMismatch in attempt 2"]


async def directly(run):
    await run.checkpoint("quote", new_quote)


async def in_a_branch(run):
    await asyncio.gather(run.checkpoint("quote", new_quote), return_exceptions=True)


async def in_a_thread(run):
    await asyncio.to_thread(run.sync.checkpoint, "quote", new_quote)


async def before_the_task_yields(run):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(run.sync.checkpoint, "quote", new_quote).result(timeout=10)


@pytest.mark.parametrize("new_code", [directly, in_a_branch, in_a_thread, before_the_task_yields])
async def test_a_mismatch_names_the_line_and_the_remedy(new_code):
    with pytest.raises(TaskFailed, match=r"\.py:\d+: .*Make the code accept") as raised:
        await result_of(deployed(new_code))
    file, line = re.match(r"(.+?):(\d+): ", raised.value.execution.attempts[-1].message).groups()
    assert '"quote", new_quote' in linecache.getline(file, int(line))


async def test_a_restart_value_of_another_type_cannot_be_swallowed():
    async def body(run):
        with suppress(Exception):
            if run.restart_value(int, None) is None:
                run.restart("ten")

    with pytest.raises(TaskFailed, match=r"value of restart .* Make the type accept"):
        await result_of(body)


async def test_the_path_of_a_caught_mismatch_decides_no_patch():
    @task(retry=Retry(max_attempts=2, initial_ms=10, max_ms=10))
    async def order() -> bool:
        run = current_execution()
        is_broken = run.delivery.durable is not None and run.attempt == 1
        if run.delivery.durable is not None:
            with run.unchecked():  # stored at the failure, with all answers of `patched`
                await mail.aenqueue("deployed")
        with suppress(Exception):
            await run.checkpoint("quote", new_quote if is_broken else old_quote)
            await run.sleep("pause", HOUR)
        return await run.patched("tax")

    async with started(order, mail) as execution:
        await execution.cluster.advance(hours=2)
        view = await execution.view()
    assert [x.error_type for x in view.attempts if x.error_type] == ["CheckpointMismatch"]
    assert view.result is True


async def test_the_path_of_a_caught_mismatch_leaves_no_warning():
    @task(retry=Retry(max_attempts=2, initial_ms=10, max_ms=10))
    async def order() -> None:
        run, quote = current_execution(), "no quote"
        is_broken = run.delivery.durable is not None and run.attempt == 1
        with suppress(Exception), run.unchecked():
            quote = await run.checkpoint("quote", new_quote if is_broken else old_quote)
        await run.checkpoint("mail", mail.function, quote)
        await run.sleep("pause", HOUR)

    async with started(order) as execution:
        await execution.cluster.advance(hours=2)
        view = await execution.view()
    assert [x.error_type for x in view.attempts if x.error_type] == ["CheckpointMismatch"]
    assert (view.state, list(view.warnings)) == ("succeeded", [])


@pytest.mark.parametrize("fallback", ["enqueue", "stream", "patch"])
async def test_a_loop_that_keeps_catching_a_mismatch_is_ended(fallback):
    passes = []

    async def new_code(run):
        with suppress(Exception):
            await run.checkpoint("quote", new_quote)
        for number in range(1_000):  # an endless one would block the worker
            passes.append(number)
            with suppress(Exception):
                await FALLBACKS[fallback](run)

    with pytest.raises(TaskFailed, match="Make the code accept"):
        await result_of(deployed(new_code))
    assert max(passes) == 100


async def test_a_mismatch_in_an_expired_block_does_not_end_its_branch_in_silence():
    async def branch(run, ended):
        async with run.timeout("limit", timedelta(seconds=1)):
            try:
                await asyncio.Event().wait()
            finally:
                with suppress(Exception):
                    await run.checkpoint("quote", new_quote)
        ended.set()

    async def new_code(run):
        async with asyncio.TaskGroup() as group:
            group.create_task(branch(run, ended := asyncio.Event()))
            await ended.wait()

    async with started(deployed(new_code)) as execution:
        await execution.cluster.advance(hours=2)
        view = await execution.view()
    assert [x.error_type for x in view.attempts if x.error_type] == ["CheckpointMismatch"] * 2
