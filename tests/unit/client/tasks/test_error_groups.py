"""The exceptions that steer a job mean the same inside a `TaskGroup`."""

import asyncio
from datetime import timedelta

import pytest

from timeball.client import App, NonRetryable, Retry, RetryLater, Snooze, Worker, current_execution
from timeball.client.testing import ImmediateCluster, VirtualCluster

HOUR = timedelta(hours=1)


@pytest.fixture
def app():
    return App("shop", retry=Retry(max_attempts=2, non_retryable_errors=(LookupError,)))


async def raise_together(*errors):
    async def fail(error):
        raise error

    async with asyncio.TaskGroup() as group:
        for error in errors:
            group.create_task(fail(error))


def marked(error):
    NonRetryable.mark(error)
    return error


@pytest.mark.parametrize(
    ("errors", "attempts"),
    [
        ([NonRetryable()], 1),
        ([OSError(), ExceptionGroup("inner", [NonRetryable()])], 1),
        ([RetryLater(HOUR), NonRetryable()], 1),
        ([OSError(), marked(ValueError())], 1),
        ([LookupError()], 1),
        ([OSError(), KeyError()], 1),
        ([OSError(), ValueError()], 2),
    ],
)
async def test_a_group_with_a_final_error_is_not_retried(app, errors, attempts):
    @app.task
    async def charge():
        await raise_together(*errors)

    failures = []
    app.on_failure(lambda run: failures.append(run.context.attempt))
    async with VirtualCluster(tasks=app, patience_s=60) as cluster:
        view = await cluster.client().wait((await charge.aenqueue()).id)
    assert (view.state, len(view.attempts), failures) == ("dead", attempts, [attempts])


@pytest.mark.parametrize("kind", [Snooze, RetryLater])
@pytest.mark.parametrize("batch_size", [0, 1, 3])
async def test_a_group_delays_its_jobs_as_its_member_asks(app, kind, batch_size):
    calls = []

    async def poll(items: list):
        calls.append(cluster.now)
        if len(calls) == 1:
            await raise_together(kind(HOUR))

    one = app.batch(size=3)(poll) if batch_size else app.task(poll)
    async with VirtualCluster(tasks=app) as cluster:
        await one.submit_many(cluster.client(), [([],)] * (batch_size or 1))
        await cluster.run_until_idle()
    assert calls[1] - calls[0] >= HOUR


def test_an_inline_cluster_does_not_raise_a_group_of_retry_later(app):
    @app.task
    async def poll():
        await raise_together(RetryLater(HOUR))

    with ImmediateCluster(retry=False):
        assert poll.enqueue().state() == "retry"


async def test_a_group_that_obeys_a_shutdown_is_no_failure(app):
    async def branch():
        try:
            await asyncio.Event().wait()
        finally:
            current_execution().raise_if_cancelled()

    @app.task
    async def export():
        async with asyncio.TaskGroup() as group:
            group.create_task(branch())

    failures = []
    app.on_failure(failures.append)
    async with VirtualCluster() as cluster, Worker(cluster.client(), tasks=[export]) as worker:
        job = await export.aenqueue()
        await cluster.advance(seconds=1)
        await worker.stop(0)
        assert (await job.state(), failures) == ("scheduled", [])
