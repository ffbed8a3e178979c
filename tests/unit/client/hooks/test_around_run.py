"""`around_run`: each form of hook around each kind of task."""

import asyncio
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from datetime import timedelta

import anyio
import pytest

from support.tasks import surrounded
from timeball.client import App, Retry, Snooze, TaskFailed, Worker, current_execution
from timeball.client.testing import ImmediateCluster, VirtualCluster

tenant = ContextVar("tenant", default="")
HOUR = timedelta(hours=1)


@pytest.fixture
def app():
    return App("shop", retry=Retry(max_attempts=1))


@pytest.fixture(params=["plain hook", "async hook"])
def surround(request, app):
    """Return a function that registers a hook which enters `block()`."""

    def register(block):
        def plain(run):
            with block():
                yield

        async def awaited(run):
            with block(), anyio.CancelScope():  # which must end in the task that began it
                try:
                    yield
                finally:
                    await asyncio.sleep(0)

        app.around_run(plain if request.param == "plain hook" else awaited)

    return register


@pytest.fixture(params=["plain task", "async task"])
def form(request):
    def convert(function):
        async def awaited(items: list):
            return function(items)

        return function if request.param == "plain task" else awaited

    return convert


@pytest.fixture
def events(surround):
    @contextmanager
    def block():
        token = tenant.set("acme")
        seen.append("open")
        try:
            yield
        except BaseException as error:
            seen.append(type(error).__name__)
            raise
        else:
            seen.append("close")
        finally:
            tenant.reset(token)

    seen = []
    surround(block)
    return seen


async def result_of(one):
    async with VirtualCluster(tasks=[one], patience_s=60):
        return await (await one.aenqueue([])).result()


async def test_the_task_runs_inside_the_hook_and_other_hooks_outside(app, form, events):
    app.before_run(lambda run: events.append(f"before{tenant.get()}"))
    app.after_run(lambda run: events.append(f"after{tenant.get()}"))
    assert await result_of(app.task(form(lambda items: tenant.get()))) == "acme"
    assert events == ["before", "open", "close", "after"]


async def test_a_hook_cannot_suppress_the_tasks_error(app, form, events, surround):
    surround(lambda: suppress(Exception))
    with pytest.raises(TaskFailed, match="IndexError"):
        await result_of(app.task(form(lambda items: items[0])))
    assert events == ["open", "IndexError"]


@pytest.mark.parametrize("when", ["before", "after"])
async def test_an_error_in_the_hook_fails_the_attempt(app, form, events, surround, when):
    @contextmanager
    def broken():
        if when == "after":
            yield
        raise OSError

    surround(broken)
    app.on_failure(lambda run: events.append((run.result, type(run.error))))
    with pytest.raises(TaskFailed, match="OSError"):
        await result_of(app.task(form(lambda items: events.append("task") or 1)))
    assert events == ["open", *["task"] * (when == "after"), "OSError", (None, OSError)]


async def test_a_batch_enters_the_hook_once_for_each_call(app, form, events):
    def greet(items):
        if len(events) == 1:
            raise Snooze(HOUR)
        return [tenant.get()] * len(items)

    one = app.batch(size=3)(form(greet))
    async with VirtualCluster(tasks=app, patience_s=60) as cluster:
        jobs = await one.submit_many(cluster.client(), [(1,), (2,), (3,)])
        assert [await job.result() for job in jobs] == ["acme"] * 3
    assert events == ["open", "Snooze", "open", "close"]


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_durable_task_leaves_the_hook_while_it_is_suspended(app, events, is_async):
    async def awaited(items):
        await current_execution().sleep("nap", HOUR)

    def plain(items):
        current_execution().sync.sleep("nap", HOUR)

    await result_of(app.task(awaited if is_async else plain))
    assert events == ["open", "CancelledError" if is_async else "Suspended", "open", "close"]


async def test_a_shutdown_closes_the_hook(app, events):
    @app.task(retry=Retry(max_attempts=2))
    async def export():
        await asyncio.Event().wait()

    async with VirtualCluster() as cluster, Worker(cluster.client(), tasks=[export]) as worker:
        job = await export.aenqueue()
        await cluster.advance(seconds=1)
        await worker.stop(0)
        assert (await job.state(), events) == ("scheduled", ["open", "CancelledError"])


def test_the_hook_runs_in_an_inline_cluster(app, form, events):
    one = app.task(form(lambda items: tenant.get()))

    @app.task
    async def parent():
        return await (await one.aenqueue([])).result()

    with ImmediateCluster(tasks=app):
        assert (one.enqueue([]).result(), events) == ("acme", ["open", "close"])
        assert parent.enqueue().result() == "acme"


async def test_the_hook_runs_in_the_inline_cluster_of_an_async_test(app, form, events):
    one = app.task(form(lambda items: tenant.get()))
    with ImmediateCluster(tasks=app):
        assert await (await one.aenqueue([])).result() == "acme"


@pytest.mark.slow
async def test_hooks_run_in_the_tasks_process_and_share_one_event_loop(tmp_path):
    headers = {"file": str(file := tmp_path / "closed")}
    greet, greet_all = (x.with_options(headers=headers) for x in surrounded.app.tasks.values())
    async with VirtualCluster(tasks=surrounded.app, patience_s=60) as cluster:
        with pytest.raises(TaskFailed, match="ann of acme"):
            await (await greet.aenqueue("ann")).result()
        jobs = await greet_all.submit_many(cluster.client(), [("ann",), ("bob",)])
        assert [await job.result() for job in jobs] == ["ann of acme", "bob of acme"]
    assert file.read_text().split() == ["1", "1"]


async def test_a_hook_may_be_a_context_manager_already(app, form):
    @app.around_run
    @asynccontextmanager
    async def set_tenant(run):
        tenant.set("acme")
        yield

    assert await result_of(app.task(form(lambda items: tenant.get()))) == "acme"


async def test_a_hook_that_does_not_yield_is_named(app):
    with pytest.raises(TypeError, match="must be a generator"):
        app.around_run(lambda run: None)

    @app.around_run
    def skip(run):
        yield from ()

    with pytest.raises(TaskFailed, match="skip' must yield once"):
        await result_of(app.task(lambda items: None))


async def test_the_hook_finds_the_error_in_its_run(app, form):
    errors = []

    @app.around_run
    def commit_unless_failed(run):
        try:
            yield
        finally:
            errors.append(type(run.error))

    with pytest.raises(TaskFailed):
        await result_of(app.task(form(lambda items: items[0])))
    assert errors == [IndexError]


@pytest.mark.parametrize("is_batch", [False, True])
async def test_the_hook_of_a_task_that_returns_after_its_timeout_does_not_commit(
    app, events, is_batch
):
    async def export(items: list):
        with suppress(asyncio.CancelledError):  # as a thread ignores it
            await asyncio.Event().wait()

    one = (app.batch(size=2) if is_batch else app.task)(export).with_options(timeout_ms=1_000)
    async with VirtualCluster(tasks=app) as cluster:
        await one.submit_many(cluster.client(), [([],)] * (1 + is_batch))
        await cluster.run_until_idle()
    assert events[:2] == ["open", "AttemptTimedOut"]
