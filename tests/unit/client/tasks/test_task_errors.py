"""An error is known by its class: in `non_retryable_errors`, in attempts and in traces."""

import pytest

from support.tasks import errors
from support.tasks.errors import CardDeclined, Declined
from timeball.client import InvalidRequest, Retry, TaskFailed, Worker, task
from timeball.client.testing import VirtualCluster


async def failure_of(chosen, listed, *args, **options):
    retry = Retry(max_attempts=2, non_retryable_errors=listed)
    async with VirtualCluster(patience_s=60) as cluster:
        client = cluster.client()
        job = await chosen.with_options(retry=retry).submit(client, *args)
        async with Worker(client, tasks=[chosen], **options):
            with pytest.raises(TaskFailed) as caught:
                await job.result()
    return caught.value


@pytest.mark.parametrize(
    ("listed", "reason"),
    [
        ("Declined", "non_retryable"),
        ("support.tasks.errors.Declined", "non_retryable"),
        (Declined, "non_retryable"),
        (CardDeclined, "non_retryable_error"),
        (KeyError, "attempts_exhausted:failed"),
    ],
)
async def test_a_non_retryable_error_covers_its_subclasses(listed, reason):
    failure = await failure_of(errors.decline_in_thread, (listed,))
    assert (failure.error_type, failure.execution.reason) == ("CardDeclined", reason)
    assert len(failure.execution.attempts) == (2 if listed is KeyError else 1)


@pytest.mark.slow
async def test_non_retryable_subclass_is_recognised_in_a_process_handler():
    failure = await failure_of(errors.decline_in_process, ("Declined",))
    assert (failure.error_type, len(failure.execution.attempts)) == ("CardDeclined", 1)


async def test_non_retryable_base_class_does_not_match_retry_later():
    failure = await failure_of(errors.postpone, (Exception,))
    assert len(failure.execution.attempts) == 2


async def test_middleware_does_not_change_the_error_type_of_system_exit():
    @task
    def leave():
        raise SystemExit(3)

    async def passing(context, call_next):
        return await call_next(context)

    assert (await failure_of(leave, (), middleware=[passing])).error_type == "SystemExit"


async def test_non_exception_class_in_non_retryable_errors_is_rejected():
    with pytest.raises(InvalidRequest, match=r"non_retryable_errors\[0\]: int is not an exception"):
        await failure_of(errors.postpone, (int,))
