"""An `App` gives its tasks defaults, names and middleware."""

import asyncio
import importlib
import subprocess
import sys

import pytest
from msgspec.structs import replace

from timeball.client import App, Every, Retry, Worker, Workflow, current_execution, task, use_client
from timeball.client.middleware import for_create_many
from timeball.client.testing import VirtualCluster
from timeball.client.worker.hosting.discovery import WorkerStartError, discover


@pytest.fixture
async def client():
    async with VirtualCluster(patience_s=60) as cluster:
        with use_client(client := cluster.client()):
            yield client


@pytest.fixture
def shop(tmp_path, monkeypatch):
    """Write the modules of a package."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "shop").mkdir()

    def write(**modules):
        for name, text in {"__init__": "", **modules}.items():
            (tmp_path / "shop" / f"{name}.py").write_text("from timeball.client import *\n" + text)

    yield write
    for name in [name for name in sys.modules if name.split(".")[0] == "shop"]:
        del sys.modules[name]


SEND = "from shop.tasks import app\n@app.task\ndef send(): return __name__\n"


def test_a_task_overrides_or_removes_each_default():
    retry = Retry(max_attempts=2)
    app = App("shop", queue="shop", retry=retry, timeout_ms=5, run_in="process")

    @app.task
    def plain(): ...

    @app.task(queue="bulk", retry=None, timeout_ms=None, run_in=None)
    def own(): ...

    @app.task
    async def in_loop(): ...

    assert plain.options == {"queue": "shop", "retry": retry, "timeout_ms": 5}
    assert own.options == {"queue": "bulk"}
    assert [each.handling.run_in for each in app.tasks.values()] == ["process", "thread", "loop"]
    assert plain.with_options(priority=1).app is app


@pytest.mark.parametrize(
    ("make", "says"),
    [
        (lambda: App("my shop"), "the name of an app must be"),
        (lambda: App("shop", queu="a"), "unknown option 'queu'"),
        (lambda: App("shop", idempotency_key="a"), "unknown option 'idempotency_key'"),
        (lambda: App("shop", urls="http://a"), "pass it to timeball.client.configure"),
        (lambda: App("shop", include="shop.mail"), "include takes a list"),
        (lambda: App("shop").task("send"), "expected a function"),
        (lambda: App("shop").task(aliases="old")(lambda: 1), "aliases takes a list"),
    ],
)
def test_a_mistake_is_an_error_with_the_remedy(make, says):
    with pytest.raises((TypeError, ValueError), match=says):
        make()


def test_nested_and_long_names_are_valid_and_distinct():
    app = App("shop")

    def send(): ...

    assert app.task(send).name.endswith("_valid_and_distinct.send")
    for start in "ab":
        send.__qualname__ = start + "x" * 300
        assert len(app.task(send).name) == 200
    assert len(app.tasks) == 3


@pytest.mark.parametrize("second", [{"name": "a"}, {"name": "old"}, {"aliases": ["a"]}])
def test_a_name_or_alias_that_is_taken_is_refused(second):
    app = App("shop")
    app.task(name="a", aliases=["old"])(lambda: 1)
    with pytest.raises(ValueError, match="two tasks of app 'shop' have the name or alias"):
        app.task(**second)(lambda: 2)


def test_a_worker_refuses_an_alias_that_names_another_task():
    tasks = [App("shop").task(aliases=["a"])(lambda: 1), task(name="a")(lambda: 2)]
    with pytest.raises(ValueError, match="two tasks of queue 'default' are named 'a'"):
        Worker(tasks=tasks, urls="http://127.0.0.1:1")


def test_a_module_can_be_reloaded(shop):
    shop(tasks="app = App('shop')", mail=SEND)
    mail = importlib.reload(importlib.import_module("shop.mail"))
    assert dict(mail.app.tasks) == {"shop.mail.send": mail.send}


@pytest.mark.slow
@pytest.mark.parametrize("command", [["shop/mail.py"], ["-m", "shop.mail"]])
def test_a_scripts_task_has_the_name_that_importers_see(shop, command, monkeypatch):
    shop(mail="@App('x').task\ndef send(): ...\nprint(send.name)")
    monkeypatch.setenv("PYTHONSAFEPATH", "")
    assert subprocess.check_output([sys.executable, *command], text=True) == "shop.mail.send\n"


@pytest.mark.parametrize("source", ["shop", "shop.tasks", "shop.tasks:app"])
def test_a_worker_finds_the_app_with_its_modules_and_hooks(shop, source):
    hook = "\n@on_startup\ndef up(): ..."
    app = "app = App('shop', include=['shop.mail', 'shop.sms'])"
    shop(tasks=app + hook, mail=SEND, sms=SEND + hook)
    found = discover([source])
    assert [each.name for each in found.tasks] == ["shop.mail.send", "shop.sms.send"]
    assert [each.__module__ for each in found.startup] == ["shop.tasks", "shop.sms"]


@pytest.mark.parametrize(
    ("include", "says"), [([], "app 'shop' has no tasks"), (["shop.mial"], "no module named")]
)
def test_an_app_whose_tasks_are_missing_does_not_start(shop, include, says):
    shop(tasks=f"app = App('shop', include={include})")
    with pytest.raises(WorkerStartError, match=says):
        discover(["shop.tasks"])


async def test_functions_with_one_name_in_two_modules_are_two_tasks(shop, client):
    shop(tasks="app = App('shop', include=['shop.mail', 'shop.sms'])", mail=SEND, sms=SEND)
    app = importlib.import_module("shop.tasks").app
    async with Worker(client, tasks=app):
        jobs = [await each.aenqueue() for each in app.tasks.values()]
        assert [await job.result() for job in jobs] == ["shop.mail", "shop.sms"]
    found = [each.execution_id async for each in client.executions(task="shop.sms.send")]
    assert found == [jobs[1].execution_id]


async def test_a_pending_workflow_survives_the_renaming_of_its_tasks(client):
    def define(prefix, old):
        app = App("shop")

        def named(name):
            return app.task(name=prefix + name, aliases=[old + name])

        @named("one")
        async def one() -> int:
            return 1

        @named("spread")
        async def spread() -> None:
            current_execution().add_steps([one.step(), one.step()])

        @named("add")
        async def add(numbers: list[int]) -> int:
            return sum(numbers)

        return app, Workflow(add.step(spread.step().outputs_of(one)))

    run = await define("before.", "before.")[1].aenqueue()
    async with Worker(client, tasks=define("after.", "before.")[0]):
        assert await run.result() == 2


async def test_each_apps_middleware_wraps_only_its_tasks_inside_the_workers(client):
    def marking(mark):
        async def middleware(context, call_next):
            return f"{mark}({await call_next(context)})"

        return middleware

    async def run() -> str:
        return ""

    apps = [App(name, middleware=[marking(name)]) for name in "ab"]
    tasks = [*(app.task(name=app.name)(run) for app in apps), task(run)]
    async with Worker(client, tasks=[*apps, tasks[2]], middleware=[marking("w")]):
        results = [await (await each.aenqueue()).result() for each in tasks]
    assert results == ["w(a())", "w(b())", "w()"]


@pytest.mark.parametrize("has_batch_form", [False, True])
async def test_create_middleware_wraps_every_way_to_create_a_job(client, has_batch_form):
    async def tagging(job, call_next):
        return await call_next(replace(job, tags=("seen",)))

    if has_batch_form:

        @for_create_many(tagging)
        async def _(jobs, call_next):
            return await call_next([replace(job, tags=("seen",)) for job in jobs])

    app = App("shop", create_middleware=[tagging], priority=7)

    @app.task(schedule=Every(interval_ms=60_000))
    def tick(number: int = 0) -> None: ...

    await tick.aenqueue()
    await tick.aenqueue_many([(1,), (2,)])
    await tick.submit(client)
    await asyncio.to_thread(tick.enqueue)
    await asyncio.to_thread(tick.enqueue_many, [(1,), (2,)])
    assert [("seen" in job.tags, job.priority) async for job in client.jobs()] == [(True, 7)] * 7
