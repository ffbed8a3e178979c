"""Tasks that are defined again, `start` after them, and options of `App.running`."""

import sys
from types import ModuleType

import pytest

from timeball import App, Cron

TASK = """
@app.task(queue=%r)
def version() -> int:
    return %d
"""


@pytest.fixture
def start(timeball_sync_cluster):
    started = []

    def start(app, **options):
        started.append(app.running(**options).start())

    yield start
    for each in started:
        each.stop()


def run_source(source, variables, file):
    exec(compile(source, file, "exec"), variables)
    return variables["version"]


def workers(cluster):
    return len(list(cluster.client().workers()))


@pytest.mark.parametrize("is_new_app", [False, True])
@pytest.mark.parametrize("host", ["notebook", "script that is run again"])
def test_start_replaces_the_worker_of_the_old_tasks(start, timeball_sync_cluster, host, is_new_app):
    app, variables = App("shop"), {"__name__": "__main__"}
    for number in range(3):
        if is_new_app:
            app = App("shop")
        if host != "notebook":
            variables = {"__name__": "__main__", "__file__": "page.py"}
        variables["app"] = app
        version = run_source(TASK % ("default", number), variables, "page.py")
        start(app)
        jobs = [version.enqueue() for _ in range(30)]
        assert {job.result() for job in jobs} == {number}
    assert workers(timeball_sync_cluster) == 1


def test_workers_for_other_queues_apps_or_tasks_stay(start, timeball_sync_cluster):
    def define(app_name, task_name):
        app = App(app_name)
        app.task(name=task_name)(lambda: None)
        return app

    start(first := define("shop", "a"))
    start(first)
    start(define("shop", "a"), queues=["default"])
    start(define("shop", "a"), queues=["mail"])
    start(define("blog", "a"))
    start(define("shop", "b"))
    timeball_sync_cluster.advance(seconds=1)
    assert workers(timeball_sync_cluster) == 6


@pytest.mark.parametrize("option", ["name", "tags"])
def test_workers_that_one_function_makes_for_each_device_stay(start, timeball_sync_cluster, option):
    for device in ("gpu0", "gpu1"):
        app = App("shop")
        app.task(name="predict")(lambda: None)
        start(app, **{option: device if option == "name" else [device]})
    timeball_sync_cluster.advance(seconds=1)
    assert workers(timeball_sync_cluster) == 2


@pytest.mark.parametrize("name", ["__main__", "shop"])
def test_two_tasks_of_one_name_in_a_file_are_an_error(name):
    variables = {"__name__": name, "__file__": "shop.py", "app": App("shop")}
    with pytest.raises(ValueError, match="rename one"):
        run_source(TASK % ("default", 1) * 2, variables, "shop.py")


def test_running_that_is_never_started_is_logged_and_fails_no_strict_test(caplog, recwarn):
    App("shop").running()
    assert "call app.run()" in caplog.text
    assert list(recwarn) == []


def test_running_may_be_entered_later(timeball_immediate, caplog):
    app = App("shop")
    app.task(name="a")(lambda: None)
    running = app.running()
    with running:
        pass
    del running
    assert "call app.run()" not in caplog.text


def test_variable_that_turns_schedules_off_turns_pruning_off(timeball_sync_cluster, monkeypatch):
    def app_with(**options):
        monkeypatch.setitem(sys.modules, "small_shop", module := ModuleType("small_shop"))
        vars(module).update(App=App, options=options)
        exec("app = App('shop')\n@app.task(**options)\ndef report(): ...", vars(module))
        return module.app

    with app_with(schedule=Cron("0 0 1 1 *", "UTC")).running():
        pass
    monkeypatch.setenv("TIMEBALL_NO_SCHEDULES", "1")
    with app_with().running(prune=True):
        assert len(list(timeball_sync_cluster.client().jobs(state="active"))) == 1
