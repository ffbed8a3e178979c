"""`astart`, `astop`, `App.stop`, and what `start` says, in virtual time."""

import asyncio
from contextlib import ExitStack

import pytest

from timeball import App, Cron, current_execution
from timeball.client import Worker

YEARLY = Cron("0 0 1 1 *", "UTC")


def app_with(*names, kind=App):
    app = kind("shop")
    for name in names:
        app.task(name=name)(lambda: "done")
    return app


async def worker_count(cluster):
    await cluster.advance(seconds=1)
    return len([each async for each in cluster.client().workers()])


async def test_astart_runs_jobs_in_this_loop_and_astop_waits_for_them(timeball_cluster):
    app = App("shop")
    loops = []

    @app.task
    async def nap() -> None:
        await asyncio.sleep(10)
        loops.append(asyncio.get_running_loop())

    running = await app.running().astart()
    await nap.aenqueue()
    await asyncio.sleep(1)
    await running.astop()
    assert loops == [asyncio.get_running_loop()]
    await running.astop()


@pytest.mark.parametrize("call", ["app.stop", "stop", "astop", "Worker.stop", "app.stop of Worker"])
async def test_job_that_stops_its_worker_succeeds(timeball_cluster, call):
    app = App("shop")

    @app.task
    async def last() -> int:
        if call.startswith("app"):
            app.stop()
        elif call == "stop":
            running.stop()
        else:
            await (running.astop() if call == "astop" else running.stop())
        await asyncio.sleep(1)
        return await current_execution().checkpoint("after", int, "7")

    running = Worker(timeball_cluster.client(), tasks=app) if "Worker" in call else app.running()
    async with running:
        assert await (await last.aenqueue()).result(wait_ms=5_000) == 7
        assert await worker_count(timeball_cluster) == 0


async def test_stop_spares_other_apps_and_later_workers(timeball_cluster):
    app = app_with("a")
    async with app.running(), app.running(), app_with("b").running():
        app.stop()
        async with app.running():
            assert await worker_count(timeball_cluster) == 2


async def test_stop_reaches_a_worker_that_is_still_starting(timeball_cluster):
    app = app_with("a")
    asyncio.get_running_loop().call_soon(app.stop)
    async with app.running():
        job = await app.tasks["a"].aenqueue()
        with pytest.raises(TimeoutError):
            await job.result(wait_ms=5_000)


def test_subclass_of_app_may_have_its_own_worker_attribute(timeball_sync_cluster):
    class Shop(App):
        def __init__(self, name):
            super().__init__(name)
            self._worker = None

    app = app_with("a", kind=Shop)
    with app.running():
        assert app.tasks["a"].enqueue().result() == "done"


@pytest.mark.parametrize(("second", "workers"), [("a", 2), ("ab", 1)])
def test_factory_keeps_a_worker_with_its_own_task_or_says_that_it_is_replaced(
    timeball_sync_cluster, caplog, second, workers
):
    with ExitStack() as stack:
        for names in ("ab", second):
            stack.callback(app_with(*names).running().start().stop)
        timeball_sync_cluster.advance(seconds=1)
        assert len(list(timeball_sync_cluster.client().workers())) == workers
    assert ("name=" in caplog.text) == (workers == 1)


def test_cells_that_add_and_drop_tasks_are_quiet(timeball_sync_cluster, caplog, recwarn):
    variables = {"__name__": "__main__", "App": App, "YEARLY": YEARLY}
    cells = [
        "app = App('shop')\n@app.task\ndef a(): ...",
        "@app.task\ndef b(): ...",
        "@app.task(schedule=YEARLY)\ndef c(): ...",
        "a.declare_schedule('yearly', YEARLY)",
    ]
    with ExitStack() as stack:
        for cell in cells:
            exec(cell, variables)
            stack.callback(variables["app"].running().start().stop)
        timeball_sync_cluster.advance(seconds=20)
        assert (caplog.text, list(recwarn)) == ("", [])
        exec(cells[0], variables)
        stack.callback(variables["app"].running().start().stop)
        timeball_sync_cluster.advance(seconds=1)
        assert len(list(timeball_sync_cluster.client().workers())) == 1
    assert "name=" not in caplog.text


def test_schedule_that_is_declared_after_the_start_is_logged(timeball_sync_cluster, caplog):
    app = app_with("a")
    app.tasks["a"].declare_schedule("early", YEARLY)
    with app.running():
        app.tasks["a"].declare_schedule("late", YEARLY)
    (line,) = caplog.messages
    assert line.startswith("schedule 'late' is defined after app.running()")
