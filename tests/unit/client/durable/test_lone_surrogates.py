"""Half of an emoji, which a model can send as a token, stops no job wherever a task puts it."""

import logging
from datetime import timedelta

import pytest

from support.tasks.stream_reading import follow, write
from timeball.client import NonRetryable, Retry, RetryLater, TaskFailed, current_execution, task
from timeball.client.testing import VirtualCluster

HALF = "\ud83d"


async def test_an_item_arrives_as_it_was_written_and_a_replay_does_not_repeat_it():
    items = [HALF, "\ude00", {"text": [f"a{HALF}"]}]

    async def body(run, _):
        write(*items)
        await run.sleep("pause", timedelta(seconds=10))

    assert await follow(body) == items


async def run_task(body):
    async def function() -> object:
        return await body(current_execution())

    handler = task(function, name="half", retry=Retry(max_attempts=2))
    async with VirtualCluster(tasks=[handler]) as cluster:
        job = await handler.submit(cluster.client())
        try:
            await job.result(wait_ms=600_000)
        except TaskFailed as failure:
            return failure.execution
        return await cluster.client().execution(job.id)


async def test_progress_and_a_warning_are_shown():
    async def body(run):
        run.progress({"text": f"a{HALF}b", HALF: 1})
        run.warn(f"a{HALF}b")

    execution = await run_task(body)
    assert (execution.progress, execution.warnings) == ({"text": "a\ufffdb", "\ufffd": 1}, ("a?b",))


@pytest.mark.parametrize(
    "error", [ValueError, NonRetryable, lambda text: RetryLater(after_ms=1, message=text)]
)
async def test_an_error_is_reported_with_its_message_and_its_log(error):
    async def body(_):
        logging.getLogger("model").warning("got %s", HALF, extra={"token": HALF})
        raise error(f"a{HALF}b")

    attempt = (await run_task(body)).attempts[-1]
    assert "a?b" in attempt.message
    assert "got \\ud83d" in attempt.output


async def test_a_checkpoints_error_is_raised_again_in_a_replay():
    seen = []

    async def fail():
        raise ValueError(HALF)

    async def body(run):
        try:
            await run.checkpoint("ask", fail)
        except ValueError as error:
            seen.append(str(error))
        await run.sleep("pause", timedelta(seconds=10))

    assert (await run_task(body)).state == "succeeded"
    assert seen == [HALF, HALF]


async def test_durable_calls_may_have_it_in_their_names_and_arguments():
    calls = []

    async def body(run):
        for half in (HALF, "\ude00"):
            await run.checkpoint(f"tool {half}", calls.append, half)
        await run.checkpoint("send", run.client.send_message, run.execution_id, f"go {HALF}")
        await run.receive(f"go {HALF}")
        await run.sleep(f"pause {HALF}", timedelta(seconds=10))

    execution = await run_task(body)
    assert (execution.state, execution.warnings, calls) == ("succeeded", (), [HALF, "\ude00"])
