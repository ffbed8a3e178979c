"""`timeball deploy`, against a node in virtual time."""

import sys
from datetime import timedelta
from types import ModuleType

import pytest

from support.commands_on_files import timeball
from timeball.client import App, Every, RateLimit
from timeball.client.messages import Success


def run(words, code=0):
    return timeball(*words.split(), "--url", "http://127.0.0.1:1", code=code)


@pytest.fixture
def checkout(cluster, monkeypatch):
    """Make the module `shop` one release of an app."""

    def checkout(version=None, limit=5, seconds=1, schedules=("report",), max_runs=None):
        module = ModuleType("shop")
        module.app = app = App("shop", version=version)
        app.queue("default", max_concurrency=limit)
        app.limit("api", max_concurrency=limit)
        every = Every(interval_ms=seconds * 1_000, max_runs=max_runs)
        for name in schedules:
            app.task(name=name, schedule=every)(lambda: None)
        monkeypatch.setitem(sys.modules, "shop", module)

    return checkout


def test_deploy_keeps_cancellations_and_edits_unless_they_are_reset(cluster, checkout, jobs):
    checkout(schedules=("cancelled", "edited"))
    run("deploy apply shop")
    cluster.client().cancel(jobs()["default.cancelled"].job_id)
    cluster.client().update_job(jobs()["default.edited"].job_id, priority=1)
    run("deploy apply shop --prune")
    assert {name: job.priority for name, job in jobs().items()} == {"default.edited": 1}
    assert "no schedule 'cancelled'" in run("deploy apply shop --reset cancelled", code=2)
    run("deploy apply shop --reset default.cancelled")
    assert [job.priority for job in jobs().values()] == [5, 1]
    run("deploy apply shop --reset default.edited")
    assert [job.priority for job in jobs().values()] == [5, 5]


def test_deploy_does_not_restart_a_finished_schedule(cluster, checkout, jobs):
    checkout(max_runs=1)
    run("deploy apply shop")
    cluster.advance(timedelta(seconds=1))
    (lease,) = cluster.client().claim(worker="w").executions
    cluster.client().complete([Success(lease.execution_id, lease.token)])
    cluster.advance(timedelta(seconds=1))
    assert not jobs()
    assert "default.report ended" in run("deploy apply shop")
    assert not jobs()


@pytest.mark.parametrize("versions", [(None, None, None), ("1", "2", "1")])
def test_apply_returns_to_earlier_code_at_once(cluster, checkout, jobs, versions):
    for version, number in zip(versions, (1, 2, 1), strict=True):
        checkout(version, limit=number, seconds=number)
        run("deploy apply shop")
        assert jobs()["default.report"].schedule.interval_ms == number * 1_000
        assert cluster.client().limit("api").max_concurrency == number


def test_check_lists_changes_and_the_version_commands_say_what_applies(checkout):
    checkout("1", limit=500, seconds=60)
    run("deploy apply shop")
    assert "No declaration would change" in run("deploy check shop")
    checkout("2", limit=5, seconds=60, schedules=("report", "new"))
    shown = run("deploy check shop")
    assert "limit api changed - max_concurrency 500 -> 5" in shown
    assert "default.new created" in shown
    run("deploy apply shop")
    assert "shop@2 active, in charge" in run("versions list")
    assert "limit api changed: max_concurrency 5 -> 500" in run("versions resume shop@1")
    run("versions drain shop@2")
    for command in ("check", "apply"):
        assert "shop@2 is draining" in run(f"deploy {command} shop", code=1)


def test_check_compares_a_cost_with_the_limit_that_the_deploy_would_leave(cluster, checkout):
    def release(rate, cost):
        checkout(schedules=())
        app = sys.modules["shop"].app
        limits = [
            app.limit("tokens", rate_limit=RateLimit(executions=rate, per_ms=60_000)).cost(cost)
        ]
        app.task(name="report", schedule=Every(interval_ms=60_000), limits=limits)(lambda: None)

    release(rate=10, cost=10)
    run("deploy apply shop")
    release(rate=100, cost=50)
    assert "default.report changed" in run("deploy check shop")
    run("limits set tokens --rate 20/m")
    for command in ("check", "apply"):
        assert "can never fit" in run(f"deploy {command} shop", code=1)


def test_check_accepts_large_arguments_and_uploads_nothing(checkout, monkeypatch, tmp_path):
    monkeypatch.setenv("TIMEBALL_STORE", str(tmp_path))
    checkout()
    task = sys.modules["shop"].app.task(name="load")(lambda text: text)
    task.declare_schedule("large", Every(interval_ms=60_000), "x" * 1_100_000)
    assert "large created" in run("deploy check shop")
    assert not list(tmp_path.iterdir())


def test_schedule_whose_end_has_passed_is_no_problem_for_a_new_cluster(cluster, checkout, jobs):
    checkout(schedules=())
    campaign = Every(interval_ms=1_000, until="2001-01-01T00:00Z")
    sys.modules["shop"].app.task(name="campaign", schedule=campaign)(lambda: None)
    for command in ("check", "apply"):
        assert "default.campaign ended" in run(f"deploy {command} shop")
    assert not jobs()


def test_check_lists_upgrade_steps_on_request_and_still_succeeds(cluster, checkout):
    checkout(seconds=60)
    cluster.client().create(payload={"task": "report", "args": {}}, concurrency_key="ann")
    assert "upgrade:" not in run("deploy check shop")
    assert "upgrade: report jobs with the same concurrency_key" in run(
        "deploy check shop --upgrade"
    )


def test_check_says_that_a_schedule_will_move(checkout, jobs):
    checkout(seconds=60)
    run("deploy apply shop")
    checkout(schedules=())
    sys.modules["shop"].app.task(name="report", queue="slow", schedule=Every(interval_ms=60_000))(
        lambda: None
    )
    assert "it runs as 'default.report', and moves when" in run("deploy check shop")
    for command in ("check", "apply"):
        assert "moved to slow.report" in run(f"deploy {command} shop --prune")
    assert list(jobs()) == ["slow.report"]


def test_timed_pause_still_ends_after_a_version_has_lacked_its_schedule(cluster, checkout, jobs):
    checkout("1", seconds=60)
    run("deploy apply shop")
    run("schedule pause default.report --until 2090-01-01T00:00Z")
    checkout("2", schedules=("other",))
    run("deploy apply shop --prune")
    run("versions resume shop@1")
    assert jobs()["default.report"].timetable.resumes_at == "2090-01-01T00:00:00.000Z"
