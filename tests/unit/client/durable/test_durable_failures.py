"""What becomes of a durable task that reacts to a failure, and how the failure is reported."""

import asyncio

import pytest

from timeball.client import (
    CheckpointError,
    NonRetryable,
    Retry,
    TaskFailed,
    Worker,
    current_execution,
    task,
)
from timeball.client.testing import ImmediateCluster, VirtualCluster


async def run_to_end(parent, *children):
    async with (
        VirtualCluster(patience_s=60) as cluster,
        Worker(cluster.client(), tasks=[parent, *children]),
    ):
        return await (await parent.submit(cluster.client())).result()


def failing_once(error):
    errors = [error]

    def function() -> None:
        if errors:
            raise errors.pop()

    return function


@pytest.mark.parametrize("form", ["async", "plain", "group"])
async def test_a_task_that_has_undone_its_steps_is_not_retried(form):
    pay, undone = failing_once(ConnectionError("no route")), []

    async def awaiting() -> None:
        run = current_execution()
        try:
            if form == "group":
                async with asyncio.TaskGroup() as group:
                    group.create_task(run.checkpoint("pay", pay))
            else:
                await run.checkpoint("pay", pay)
        except Exception:
            await run.checkpoint("undo", undone.append, 1)
            raise

    def blocking() -> None:
        run = current_execution().sync
        try:
            run.checkpoint("pay", pay)
        except ConnectionError:
            run.checkpoint("undo", undone.append, 1)
            raise RuntimeError("not booked") from None

    with pytest.raises(TaskFailed, match=r"'pay' raised ConnectionError.*with 'undo'") as raised:
        await run_to_end(task(blocking if form == "plain" else awaiting))
    assert (raised.value.execution.attempts_used, undone) == (1, [1])
    assert "no route" in raised.value.execution.attempts[-1].backtrace or form == "plain"


def test_a_test_cluster_reports_the_unsafe_retry_too():
    @task
    def book() -> None:
        run = current_execution().sync
        try:
            run.checkpoint("pay", failing_once(ConnectionError()))
        finally:
            run.checkpoint("undo", int)

    with ImmediateCluster(), pytest.raises(CheckpointError, match="reacted with 'undo'"):
        book.enqueue().result()


@pytest.mark.parametrize(("error", "attempts"), [(NonRetryable, 5), (ConnectionError, 1)])
async def test_an_error_that_is_final_anyway_is_reported_as_it_is(error, attempts):
    @task(retry=Retry(max_attempts=attempts))
    async def book() -> None:
        run = current_execution()
        try:
            await run.checkpoint("pay", failing_once(error("declined")))
        finally:
            await run.checkpoint("undo", int)

    with pytest.raises(TaskFailed) as raised:
        await run_to_end(book)
    assert raised.value.execution.attempts[-1].error_type == error.__name__


async def test_a_checkpoint_outside_the_except_block_does_not_prevent_a_retry():
    pay = failing_once(ConnectionError())

    @task
    async def book() -> str:
        run = current_execution()
        (error,) = await asyncio.gather(run.checkpoint("pay", pay), return_exceptions=True)
        await run.checkpoint("unrelated", int)
        if error:
            raise error
        return "booked"

    assert await run_to_end(book) == "booked"


async def test_the_error_of_a_task_group_names_its_first_member():
    @task
    async def decline() -> None:
        raise NonRetryable("declined")

    @task
    async def book() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(current_execution().call("pay", decline.step()))

    with pytest.raises(TaskFailed, match=r"sub-exception\): ChildFailed: .* declined"):
        await run_to_end(book, decline)
