"""What an editor shows of the everyday API: the order of options, their help, and no internals."""

import ast
import inspect
import textwrap
from typing import get_overloads

import pytest

from timeball.client import App, ExecutionContext, SyncTaskJob, Task, task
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
        (Task.with_options, Task.with_options, "OtherCallOptions", "CallOptions"),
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


def completed(cls):
    """Return the names that an editor finds in the source of a class and its bases."""
    [node] = ast.parse(textwrap.dedent(inspect.getsource(cls))).body
    if "internal" in map(ast.unparse, node.decorator_list):
        return set()
    names = {getattr(x, "name", None) or ast.unparse(getattr(x, "target", x)) for x in node.body}
    for each in ast.walk(node):
        if isinstance(each, ast.Attribute) and isinstance(each.ctx, ast.Store):
            names.add(ast.unparse(each).removeprefix("self."))
    own = [base for base in cls.__bases__ if base.__module__.startswith("timeball.")]
    return names.union(*map(completed, own))


@pytest.mark.parametrize(
    ("cls", "shown", "hidden"),
    [
        (ExecutionContext, "progress", "masker durable start_durable notes warnings follow_ups"),
        (App, "task", "module create_middleware"),
        (Task, "enqueue", "fit handling declared_options declared_schedules arguments"),
        (SyncTaskJob, "result", "of"),
    ],
)
def test_internals_are_not_completed(cls, shown, hidden):
    assert completed(cls) & {shown, *hidden.split()} == {shown}


@pytest.mark.parametrize("name", ["queue", "priority", "tags", "concurrency_key"])
def test_none_keeps_an_option_that_every_job_has(name, timeball_recording):
    @task(queue="mail", priority=3, tags=["a"], concurrency_key="k")
    def send() -> None: ...

    send.with_options(**{name: None}).enqueue()
    job = timeball_recording.assert_enqueued(send).job
    assert (job.queue, job.priority, job.tags, job.concurrency_key) == ("mail", 3, ("a",), "k")
