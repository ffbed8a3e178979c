"""An apply points out arguments that a declared task would refuse."""

import sys
from datetime import date
from types import ModuleType

import pytest

from support.commands_on_files import timeball
from timeball.client import App

APPLY = "apply s.toml"
HEAD = 'owner = "ops"\n[schedules.nightly]\ncron = "@daily"\n'


@pytest.fixture(autouse=True)
def _deployed(cluster, monkeypatch):
    module = ModuleType("shop")
    module.app = app = App("shop")

    @app.task(name="remind")
    def remind(user: str, count: int = 1, since: date | None = None) -> None: ...

    @app.task(name="anything")
    def anything(**values) -> None: ...

    monkeypatch.setitem(sys.modules, "shop", module)
    timeball("deploy", "apply", "shop", "--url", "http://127.0.0.1:1")


@pytest.mark.parametrize("options", ["", "task_options = true", "task_options = false"])
def test_misspelled_argument_is_applied_with_a_warning(schedule, jobs, options):
    warning = schedule(APPLY, HEAD + f'task = "remind"\nargs = {{ usr = "ann" }}\n{options}').stderr
    assert "s.toml: nightly: args: task 'remind' would refuse this call" in warning
    assert "'usr'" in warning
    assert '"user" is a required' in warning
    assert jobs()["nightly"].payload["args"] == {"usr": "ann"}


@pytest.mark.parametrize(
    ("text", "key"),
    [
        ('task = "remind"', "args"),
        ('task = "remind"\nargs = { user = "ann", count = "many" }', "args.count"),
        ('steps.a = { task = "remind", args = { usr = "ann" } }', "steps.a.args"),
    ],
)
def test_missing_and_mistyped_arguments_and_those_of_steps_are_named(schedule, text, key):
    assert f"nightly: {key}: task 'remind' would refuse" in schedule(APPLY, HEAD + text).stderr


@pytest.mark.parametrize(
    "text",
    [
        'task = "remind"\nargs = { user = "ann", since = 2030-01-01 }',
        'task = "anything"\nargs = { usr = "ann" }',
        'task = "not yet deployed"\nargs = { usr = "ann" }\ntask_options = false',
    ],
)
def test_arguments_that_may_fit_get_no_warning(schedule, text):
    assert schedule(APPLY, HEAD + text).stderr == ""
