"""A name from another task queue gets Timeball's spelling at once, and no job is created.

The names are those of Celery 5.7, RQ 3.1, Dramatiq 2.2, arq 0.28 and Huey 3.5.
"""

import pytest

from timeball import App, Cron, Every, Retry, RetryLater, Snooze, Workflow, task


def plain(to: str = "ann") -> None: ...


send = task(plain)

PLACES = {
    "task": lambda name, job: App("shop").task(**{name: 5})(plain),
    "App": lambda name, job: App("shop", **{name: 5}),
    "with_options": lambda name, job: send.with_options(**{name: 5}),
    "enqueue": lambda name, job: send.enqueue(**{name: 5}),
    "Retry": lambda name, job: Retry(**{name: 5}),
    "Cron": lambda name, job: Cron(**{name: 5}),
    "Every": lambda name, job: Every(**{name: 5}),
    "RetryLater": lambda name, job: RetryLater(**{name: 5}),
    "Snooze": lambda name, job: Snooze(**{name: 5}),
    "result": lambda name, job: job.result(**{name: 5}),
    "cancel": lambda name, job: job.cancel(**{name: 5}),
    "reschedule": lambda name, job: job.reschedule(**{name: 5}),
    "app.": lambda name, job: getattr(App("shop"), name),
    "task.": lambda name, job: getattr(send, name),
    "job.": lambda name, job: getattr(job, name),
}
CALL = "with_options enqueue"
HABITS = {
    "Celery": [
        ("task Retry", "max_retries", "Retry(max_attempts="),
        ("task", "rate_limit", "app.queue(name, rate_limit=RateLimit("),
        ("task Retry", "default_retry_delay retry_backoff", "initial_delay="),
        ("task", "time_limit", "timeout=timedelta("),
        ("task", "acks_late ignore_result bind pydantic", "remove it"),
        ("App", "broker backend broker_url", "configure("),
        (CALL, "countdown", "with_options(delay="),
        (CALL, "eta", "with_options(run_at="),
        (CALL, "expires", "expires_after="),
        (CALL, "args kwargs", "enqueue(*args, **kwargs)"),
        ("enqueue", "queue", "with_options(queue="),
        ("enqueue", "priority", "with_options(priority="),
        ("Cron", "hour minute day_of_week", 'Cron("30 7 * * mon")'),
        ("App", "timezone", "use App"),
        ("Cron App", "timezone", "time_zone="),
        ("RetryLater Snooze", "countdown", "timedelta(seconds="),
        ("result", "timeout", "wait=timedelta("),
        ("result", "propagate", "TaskFailed"),
        ("cancel", "terminate", "remove it"),
        ("app.", "autodiscover_tasks", "include="),
        ("app.", "conf config_from_object", "configure("),
        ("app.", "send_task", "enqueue("),
        ("task.", "delay apply_async", "enqueue("),
        ("task.", "MaxRetriesExceededError max_retries", "run.max_attempts"),
        ("RetryLater", "exc", "from error"),
        ("RetryLater", "max_retries", "Retry(max_attempts="),
        ("job.", "ready successful", "state()"),
        ("job.", "traceback", "TaskFailed"),
    ],
    "RQ": [
        (CALL, "job_timeout", "timeout=timedelta("),
        (CALL, "job_id unique", "idempotency_key="),
        (f"task {CALL}", "ttl", "expires_after="),
        (f"task {CALL}", "result_ttl failure_ttl", "archive_keep="),
        (f"task {CALL}", "depends_on", "Workflow"),
        (f"task {CALL}", "at_front", "priority=9"),
        (f"task {CALL}", "meta description", "tags="),
        (f"task {CALL}", "on_failure on_success", "@app.on_failure"),
        ("task", "connection", "configure("),
        ("enqueue", "retry", "with_options(retry="),
        ("Retry", "max", "max_attempts="),
        ("Retry", "interval", "initial_delay="),
        ("task.", "enqueue_in enqueue_at", "with_options(delay="),
        ("app.", "job", "@app.task"),
        ("app.", "fetch_job", "job(id)"),
        ("job.", "get_status is_finished is_failed refresh", "state()"),
        ("job.", "return_value latest_result", "result()"),
        ("job.", "meta get_meta", "progress()"),
    ],
    "Dramatiq": [
        ("task", "queue_name", "queue="),
        ("task", "actor_name", "name="),
        ("task Retry", "min_backoff max_backoff", "max_delay="),
        ("task", "max_age", "expires_after="),
        ("task", "retry_when", "retry_on="),
        ("task", "throws", "non_retryable_errors="),
        ("task", "store_results", "remove it"),
        ("task enqueue", "delay", "with_options(delay=timedelta("),
        ("result", "block", "wait=timedelta("),
        ("app.", "actor", "@app.task"),
        ("task.", "send send_with_options", "enqueue("),
        ("task.", "message", "step("),
        ("job.", "get_result", "result()"),
        ("job.", "message_id", "use id"),
    ],
    "arq": [
        ("task Retry", "max_tries", "max_attempts="),
        ("task", "keep_result", "archive_keep="),
        ("task", "timeout", "timedelta(seconds=5)"),
        (CALL, "_defer_by", "with_options(delay="),
        (CALL, "_defer_until", "with_options(run_at="),
        (CALL, "_job_id", "idempotency_key="),
        (CALL, "_queue_name", "queue="),
        (CALL, "_expires", "expires_after="),
        ("Retry", "defer", "raise RetryLater("),
        ("result", "poll_delay", "remove it"),
        ("app.", "enqueue_job", "enqueue("),
        ("job.", "abort", "cancel()"),
    ],
    "Huey": [
        (f"task Retry {CALL}", "retries", "max_attempts="),
        (f"task Retry {CALL}", "retry_delay", "initial_delay="),
        ("task", "context", "current_execution()"),
        ("App", "immediate", "ImmediateCluster"),
        ("RetryLater", "delay eta", "timedelta(seconds="),
        ("result", "blocking", "wait=timedelta("),
        ("reschedule", "eta", "run_at="),
        ("app.", "periodic_task", "schedule=Cron("),
        ("app.", "lock_task", "max_concurrency="),
        ("task.", "schedule", "with_options(delay="),
        ("task.", "call_local", "like a function"),
        ("job.", "is_ready is_revoked", "state()"),
    ],
    "Timeball, in the wrong place": [
        ("task App", "max_concurrency concurrency", "app.queue(name, max_concurrency="),
        ("task App", "max_attempts", "retry=Retry(max_attempts="),
        ("task", "non_retryable_errors", "retry=Retry(non_retryable_errors="),
        ("task", "cron every", "schedule=Cron("),
        ("task enqueue", "run_at", "with_options(run_at="),
        ("enqueue", "timeout", "with_options(timeout="),
        ("Retry", "retry_on", "@task(retry_on="),
        ("Retry", "delay", "initial_delay="),
        ("Every", "seconds minutes", "timedelta("),
    ],
}


@pytest.mark.parametrize("library", HABITS)
def test_each_name_gets_our_spelling(library, timeball_recording):
    job, wrong = send.enqueue(), []
    for places, names, spelling in HABITS[library]:
        for place in places.split():
            for name in names.split():
                with pytest.raises((TypeError, AttributeError)) as caught:
                    PLACES[place](name, job)
                if spelling not in str(caught.value):
                    wrong.append((place, name, str(caught.value)))
    assert wrong == []
    assert len(list(timeball_recording.client().jobs())) == 1


async def test_async_handles_and_workflows_give_the_same_hints(timeball_recording):
    flow = Workflow(send.step())
    for handle in (await send.aenqueue(), await flow.aenqueue(), flow.enqueue()):
        with pytest.raises(TypeError, match=r"wait=timedelta\("):
            await handle.result(timeout=5)
        with pytest.raises(AttributeError, match=r"use result\(\)"):
            handle.get()


async def test_awaited_enqueue_raises_and_loses_no_job(timeball_recording):
    with pytest.raises(TypeError, match="await"):
        await send.enqueue(to="ann")
    with pytest.raises(TypeError, match="await"):
        await send.enqueue_many([("ann",)])
    with pytest.raises(TypeError, match="await"):
        await Workflow(send.step()).enqueue()
    assert len(list(timeball_recording.client().jobs())) == 3


async def test_enqueue_among_the_arguments_of_an_awaited_call_works(timeball_recording):
    async def count(*jobs):
        return len(jobs)

    assert await count(send.enqueue()) == 1
    assert await count(*map(send.enqueue, "ab")) == 2
