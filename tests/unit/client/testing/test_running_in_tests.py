"""`App.running` under each test cluster, and the pruning that it shares with the command."""

import asyncio
import sys
from contextlib import asynccontextmanager
from datetime import timedelta
from types import ModuleType

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

from timeball import configure
from timeball.client import UsageWarning, Worker, WorkerStartError

SHOP = """
import asyncio
from timeball import App, Cron, on_shutdown, on_startup, task

app, events = App("shop"), []

@on_startup
async def lifespan():
    async with app.running():  # as in a web application's lifespan
        events.append("opened")
        yield
    events.append("closed")

@app.task
async def nap(seconds: int) -> int:
    await asyncio.sleep(seconds)
    events.append(seconds)
    return seconds
"""
HOURLY = "nap.declare_schedule('hourly', Cron('30 * * * *'), 0)\n"


@pytest.fixture
def load(tmp_path, monkeypatch):
    def load(more=""):
        monkeypatch.setitem(sys.modules, "small_shop", module := ModuleType("small_shop"))
        exec(SHOP + more, vars(module))
        return module

    configure(f"dir:{tmp_path}/jobs")
    yield load
    configure()
    assert not (tmp_path / "jobs").exists()


@pytest.mark.parametrize("fixture", ["timeball_immediate", "timeball_sync_cluster"])
def test_block_and_lifespan_use_the_tests_cluster(load, request, fixture):
    request.getfixturevalue(fixture)
    shop = load()
    with shop.app.running():
        assert shop.nap.enqueue(0).result() == 0

    @asynccontextmanager
    async def lifespan(_):
        async with shop.app.running():
            yield

    with TestClient(FastAPI(lifespan=lifespan)):
        assert shop.nap.enqueue(0).result() == 0
    assert shop.events == ["opened", 0, "closed"] * 2


def test_recording_cluster_still_only_records(load, timeball_recording):
    shop = load()
    with shop.app.running():
        shop.nap.enqueue(0)
    timeball_recording.assert_enqueued(shop.nap, 0)
    assert shop.events == ["opened", "closed"]


async def test_end_of_the_block_waits_for_the_drain_time(load, timeball_cluster):
    shop = load()
    async with shop.app.running(drain=timedelta(seconds=60)):
        await shop.nap.aenqueue(50)
        long = await shop.nap.aenqueue(70)
        await asyncio.sleep(1)
    assert shop.events == ["opened", 50, "closed"]
    async with shop.app.running():
        assert await long.result() == 70


@pytest.mark.parametrize("fixture", ["timeball_immediate", "timeball_sync_cluster"])
def test_failed_hook_raises_at_the_start(load, request, fixture):
    request.getfixturevalue(fixture)
    shop = load("@on_startup\ndef connect(): 1 / 0")
    running = shop.app.running()
    with pytest.raises(WorkerStartError, match="'connect' failed"):
        running.start()
    running.stop()
    assert shop.events == ["opened", "closed"]
    with pytest.raises(RuntimeError, match="already started"):
        running.start()


def test_worker_prunes_only_at_its_start(load, timeball_sync_cluster):
    old = load()
    with old.app.running(prune=True):
        with load(HOURLY).app.running():
            pass
        timeball_sync_cluster.advance(hours=1)
    [schedule] = timeball_sync_cluster.client().schedules()
    assert schedule.job.timetable.stopped
    with load(HOURLY).app.running():
        pass
    timeball_sync_cluster.advance(hours=1)  # this run waits, and must not start
    with (restarted := load()).app.running(prune=True):
        timeball_sync_cluster.advance(hours=1)
    assert restarted.events == ["opened", "closed"]


def test_prune_spares_a_task_without_an_app(load, timeball_sync_cluster):
    plain = load("@task(schedule=Cron('0 0 1 1 *'))\ndef plain(): ...").plain
    with timeball_sync_cluster.working(lambda client: Worker(client, tasks=[plain])):
        pass
    with load().app.running(prune=True):
        assert len(list(timeball_sync_cluster.client().jobs(state="active"))) == 1


def test_older_version_does_not_prune_what_a_running_later_one_declares(
    load, timeball_sync_cluster
):
    with load("app.version = '1'").app.running(prune=True):
        pass
    with (
        load(f"app.version = '2'\n{HOURLY}").app.running(prune=True),
        load("app.version = '1'").app.running(prune=True),
    ):
        assert len(list(timeball_sync_cluster.client().jobs(state="active"))) == 1


def test_prune_without_schedules_is_refused(load, timeball_sync_cluster):
    with pytest.raises(WorkerStartError, match="cannot prune"):
        load().app.running(prune=True, schedules=False).start()


@pytest.mark.usefixtures("timeball_sync_cluster")
@pytest.mark.filterwarnings("error::timeball.client.UsageWarning")
def test_task_that_is_defined_after_the_start_causes_a_warning(load):
    app = load().app
    with app.running(), pytest.warns(UsageWarning, match="'late' is defined after"):
        app.task(name="late")(lambda: None)
    with app.running(queues=["default"]):
        app.task(name="of-another-worker", queue="video")(lambda: None)
    app.task(name="for-the-next-start")(lambda: None)
