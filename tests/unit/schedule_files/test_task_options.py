"""What the jobs of a schedule file take from their declared tasks."""

import sys
from datetime import timedelta
from types import ModuleType

import pytest

from support.commands_on_files import timeball
from timeball.client import App, Ending, Retry

APPLY = "apply s.toml"
HEAD = 'owner = "ops"\n[schedules.nightly]\ncron = "@daily"\n'
FILE = HEAD + 'task = "report"\nargs = { team = "eu" }\npriority = 5\n'
QUEUE = 'queue = "reports"\n'


@pytest.fixture
def deploy(cluster, monkeypatch):
    def deploy(attempts=9):
        module = ModuleType("shop")
        module.app = app = App("shop")

        @app.task(name="ended")
        def ended(ending: Ending) -> None: ...

        @app.task(
            name="report",
            queue="reports",
            retry=Retry(attempts),
            priority=8,
            timeout=timedelta(hours=1),
            limits=[app.limit("db", max_concurrency=1).per("team")],
            tags=["slow"],
            on_end=ended,
        )
        def report(team: str) -> None: ...

        monkeypatch.setitem(sys.modules, "shop", module)
        timeball("deploy", "apply", "shop", "--url", "http://127.0.0.1:1")

    return deploy


def test_file_that_declines_the_options_gets_only_on_end(deploy, schedule, jobs):
    deploy()
    assert schedule(APPLY, FILE + QUEUE + "task_options = false").stderr == ""
    job = jobs()["nightly"]
    assert (job.retry, job.timeout_ms, job.limits, job.on_end.task) == (Retry(), None, (), "ended")
    assert "1 unchanged" in schedule("apply copy.toml", schedule("export").stdout).stdout


def test_option_that_the_file_states_stays_even_if_it_is_the_default(deploy, schedule, jobs):
    deploy(attempts=1)
    schedule(APPLY, FILE.replace("priority = 5", "priority = 0\nlimits = []\nretry = {}"))
    job = jobs()["nightly"]
    assert (job.priority, job.limits, job.retry, job.timeout_ms) == (0, (), Retry(), 3.6e6)


@pytest.mark.parametrize("keys", ["", QUEUE, "task_options = true"])
def test_task_options_fill_in_what_the_file_does_not_state(deploy, schedule, jobs, keys):
    deploy()
    assert schedule(APPLY, FILE + keys).stderr == ""
    job = jobs()["nightly"]
    assert (job.queue, job.priority, job.retry, job.timeout_ms) == ("reports", 5, Retry(9), 3.6e6)
    assert (job.limits[0].key, job.tags) == ("eu", ("managed-by:ops", "slow"))
    assert "1 unchanged" in schedule(APPLY).stdout
    assert "1 unchanged" in schedule("apply copy.toml", schedule("export").stdout).stdout
    deploy(attempts=2)
    assert "changed nightly (retry)" in schedule(APPLY).stdout


def test_steps_take_the_options_of_their_tasks(cluster, deploy, schedule, jobs):
    deploy()
    steps = 'steps.a = { task = "report", args = { team = "us" } }\nsteps.b = { command = "ls" }\n'
    assert schedule(APPLY, HEAD + steps).stderr == ""
    step = cluster.client().job(jobs()["nightly"].job_id).steps["a"]
    assert (step["queue"], step["priority"], step["on_end"]["task"]) == ("reports", 8, "ended")


def test_task_options_that_cannot_be_known_are_reported(deploy, schedule):
    assert "true or false" in schedule(APPLY, FILE + 'task_options = "yes"', code=1).stderr
    refused = schedule(APPLY, FILE + "task_options = true", code=1).stderr
    assert "s.toml: nightly: task_options: task 'report' is not declared" in refused
    assert "apply again" in schedule(APPLY, FILE + QUEUE + "task_options = true").stderr
    deploy()
    without_args = HEAD + 'task = "report"\ntask_options = true'
    assert "limit 'db'" in schedule(APPLY, without_args, code=1).stderr


@pytest.mark.parametrize("keys", ["", QUEUE])
def test_new_task_is_refused_until_it_is_declared_like_the_others(deploy, schedule, jobs, keys):
    deploy()
    file = HEAD + 'task = "invoice"\n' + keys
    assert "deploy apply MODULE` first" in schedule(APPLY, file, code=1).stderr
    assert jobs() == {}
    assert schedule(APPLY, file + "task_options = false").stderr == ""


def test_task_of_a_queue_whose_workers_declare_none_is_accepted(deploy, schedule, jobs):
    deploy()
    schedule(APPLY, HEAD + 'task = "resize"\nqueue = "images"')
    assert jobs()["nightly"].queue == "images"
