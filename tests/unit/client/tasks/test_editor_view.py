"""What an editor shows of the everyday API: the order of options, and their help."""

import inspect
from typing import get_overloads

import pytest

from timeball.client import App, Task, task
from timeball.client.tasks import options


def keywords_of(function):
    parameters = inspect.signature(function).parameters.values()
    return [each.name for each in parameters if each.kind is each.KEYWORD_ONLY]


@pytest.mark.parametrize(
    ("shown", "described", "others", "accepted"),
    [
        (get_overloads(App.task)[1], App.task, "OtherTaskOptions", "TaskKeywords"),
        (get_overloads(task)[1], task, "OtherTaskOptions", "TaskKeywords"),
        (App.__init__, App, "OtherDefaults", "TaskDefaults"),
        (Task.with_options, Task.with_options, "OtherCallOptions", "TaskOptions"),
    ],
)
def test_common_options_come_first_with_help_and_the_rest_type_check(
    shown, described, others, accepted
):
    named = keywords_of(shown)
    assert "queue" in named[:3]
    assert [name for name in named if f" {name}: " not in described.__doc__] == []
    typed = {*named, *getattr(options, others).__annotations__}
    assert getattr(options, accepted).__annotations__.keys() <= typed
    assert shown is not Task.with_options or set(options.CALL_ONLY) <= typed


@pytest.mark.parametrize("name", ["queue", "priority", "tags", "concurrency_key"])
def test_none_keeps_an_option_that_every_job_has(name, timeball_recording):
    @task(queue="mail", priority=3, tags=["a"], concurrency_key="k")
    def send() -> None: ...

    send.with_options(**{name: None}).enqueue()
    job = timeball_recording.assert_enqueued(send).job
    assert (job.queue, job.priority, job.tags, job.concurrency_key) == ("mail", 3, ("a",), "k")
