"""A common name of Celery gets Timeball's spelling at once, and no job is created."""

import re
from datetime import timedelta

import pytest

from timeball import App, Cron, Retry, RetryLater, Snooze, Workflow, task


def plain(to: str = "ann") -> None: ...


send = task(plain)

PLACES = {
    "task": lambda name, job: App("shop").task(**{name: 5})(plain),
    "App": lambda name, job: App("shop", **{name: 5}),
    "with_options": lambda name, job: send.with_options(**{name: 5}),
    "enqueue": lambda name, job: send.enqueue(**{name: 5}),
    "Retry": lambda name, job: Retry(**{name: 5}),
    "Cron": lambda name, job: Cron(**{name: 5}),
    "task.": lambda name, job: getattr(send, name),
    "job.": lambda name, job: getattr(job, name),
}
CALL = "with_options enqueue"
HABITS = [
    ("task Retry", "max_retries", "Retry(max_attempts="),
    ("task", "rate_limit", "app.limit(name, rate_limit="),
    ("task Retry", "default_retry_delay retry_backoff", "initial_delay="),
    ("task", "time_limit", "timeout=timedelta("),
    ("task", "acks_late ignore_result bind", "remove it"),
    ("App", "broker backend", "configure("),
    (CALL, "countdown", "with_options(delay="),
    (CALL, "eta", "with_options(run_at="),
    (CALL, "expires", "expires_after="),
    (CALL, "args kwargs", "enqueue(*args, **kwargs)"),
    ("enqueue", "queue", "with_options(queue="),
    ("task enqueue", "delay run_at", "with_options("),
    ("Cron", "hour minute day_of_week", 'Cron("30 7 * * mon")'),
    ("Cron App", "timezone", "time_zone="),
    ("task.", "delay apply_async", "enqueue("),
    ("task.", "s", "step("),
    ("job.", "get", "result()"),
    ("job.", "ready successful", "state()"),
]


@pytest.mark.parametrize(("places", "names", "spelling"), HABITS)
def test_each_name_gets_our_spelling(places, names, spelling, timeball_recording):
    job = send.enqueue()
    for place in places.split():
        for name in names.split():
            with pytest.raises((TypeError, AttributeError), match=re.escape(spelling)):
                PLACES[place](name, job)
    assert len(list(timeball_recording.client().jobs())) == 1


def test_any_other_attribute_gets_the_error_of_python(timeball_recording):
    for holder in (send, send.enqueue()):
        assert not {"delay", "get"} & set(dir(holder))
        with pytest.raises(AttributeError, match="object has no attribute 'other'"):
            _ = holder.other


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


@pytest.mark.timeball(raise_errors=False)
@pytest.mark.parametrize("later", [RetryLater, Snooze])
def test_delay_until_a_time_that_has_passed_means_at_once(timeball_recording, later):
    overdue = timedelta(seconds=-3)  # as from `due - now`
    runs = []

    @App("shop", retry_on=()).task
    def remind() -> None:
        runs.append(timeball_recording.now)
        if len(runs) == 1:
            raise later(overdue)

    start = timeball_recording.now
    job = remind.with_options(delay=overdue).enqueue()
    timeball_recording.advance(seconds=1)
    assert job.state() == "succeeded"
    assert [run - start < timedelta(milliseconds=10) for run in runs] == [True, True]
