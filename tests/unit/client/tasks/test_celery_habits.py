"""What a user of Celery writes out of habit works, or gets a message with the form to use."""

import asyncio
import re
from datetime import timedelta
from unittest import mock

import pytest

from timeball.client import App, Retry, Worker, current_execution, task


def plain(to: str = "ann") -> None: ...


send = task(plain)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"bind": True}, "unknown option 'bind'; remove it"),
        ({"max_retries": 3}, "use retry=Retry(max_attempts="),
        ({"autoretry_for": (OSError,)}, "use @task(retry_on="),
        ({"soft_timout": 5}, "did you mean 'soft_timeout'"),
        ({"retry": 3}, "retry takes Retry(max_attempts=...), got 3"),
        ({"retry": Retry(max_attempts=None)}, "retries cannot be unlimited"),
        ({"schedule": 3600}, "schedule takes Every("),
        ({"schedule": timedelta(hours=1)}, "schedule takes Every("),
        ({"schedule": "0 3 * * *"}, "schedule takes Every("),
    ],
)
def test_wrong_option_is_refused_when_the_task_is_defined(options, message):
    for decorator in (task, App("shop").task):
        with pytest.raises(TypeError, match=re.escape(message)):
            decorator(**options)(plain)


@pytest.mark.parametrize(
    ("option", "message"), [("countdown", "delay=timedelta"), ("retry_on", "in the decorator")]
)
def test_wrong_option_of_one_job_names_the_right_form(option, message):
    with pytest.raises(TypeError, match=message):
        send.with_options(**{option: 5})


@pytest.mark.parametrize("option", ["delay", "run_at"])
def test_a_time_as_an_option_of_create_names_the_schedule(timeball_recording, option):
    with pytest.raises(TypeError, match="schedule="):
        timeball_recording.client().create(**{option: 5})


def test_countdown_among_the_arguments_names_the_right_form():
    with pytest.raises(TypeError, match=r"for countdown, use with_options\(delay="):
        send.envelope("ann", countdown=5)


def test_celery_attributes_are_missing_and_name_the_right_form(timeball_recording):
    job = send.enqueue()
    for owner, name, form in [
        (send, "delay", "enqueue("),
        (send, "apply_async", "with_options("),
        (send, "s", "step("),
        (send, "retry", "RetryLater("),
        (job, "get", "result("),
        (job, "ready", "state("),
        (job, "revoke", "cancel("),
    ]:
        with pytest.raises(AttributeError, match=f"has no '{name}': .*{re.escape(form)}"):
            getattr(owner, name)
    assert mock.create_autospec(send).enqueue() is not None


def test_retry_on_is_refused_if_the_app_allows_one_attempt():
    app = App("shop", retry=Retry(max_attempts=1))
    with pytest.raises(ValueError, match="has retry_on, but would never be retried"):
        app.task(retry_on=OSError)(plain)
    app.task(name="other", retry_on=OSError, retry=Retry())(plain)


def test_task_that_is_called_directly_can_ask_whether_it_runs_as_a_job(timeball_immediate):
    @task
    def attempt() -> int:
        execution = current_execution(required=False)
        return execution.attempt if execution else 0

    assert (attempt(), attempt.enqueue().result()) == (0, 1)
    assert attempt.__name__ == "attempt"


def test_progress_of_the_latest_attempt_is_read_from_the_execution(timeball_sync_cluster):
    @task
    async def export() -> None:
        current_execution().progress({"percent": 50})
        await asyncio.sleep(60)

    cluster, job = timeball_sync_cluster, export.enqueue()
    assert cluster.client().execution(job.execution_id).progress is None
    with cluster.working(lambda client: Worker(client, tasks=[export])):
        cluster.advance(seconds=5)
        assert cluster.client().execution(job.execution_id).progress == {"percent": 50}
