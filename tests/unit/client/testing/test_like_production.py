"""A test cluster refuses what production would, and lets the jobs of an outbox arrive."""

import sqlite3
from contextlib import closing

import pytest

from timeball.client import App, Outbox, TooLarge, task
from timeball.client.store import objects
from timeball.client.testing import (
    ImmediateCluster,
    RecordingCluster,
    SyncVirtualCluster,
    VirtualCluster,
)

KINDS = [RecordingCluster, ImmediateCluster, SyncVirtualCluster]
LARGE = bytes(1_800_000)


@task
def measure(data: bytes) -> int:
    return len(data)


class Shop:
    def __init__(self, path):
        self.connection = sqlite3.connect(path, check_same_thread=False)
        self.outbox = Outbox(path)
        self.outbox.create_tables()
        self.app = App("shop", outbox=self.outbox)
        self.sent = []

        @self.app.task
        async def send(number: int, data: bytes = b"") -> None:
            self.sent.append(number)
            if number == 1:
                self.commit(2)

        self.send = send

    def commit(self, *args):
        with self.connection:
            self.send.using(self.connection).enqueue(*args)


@pytest.fixture
def shop(tmp_path):
    shop = Shop(tmp_path / "shop.db")
    with closing(shop.connection):
        yield shop


@pytest.mark.parametrize("kind", KINDS)
def test_large_arguments_are_refused_without_a_store(kind, shop):
    with kind():
        with pytest.raises(TooLarge, match="TIMEBALL_STORE"):
            measure.enqueue(LARGE)
        with pytest.raises(TooLarge, match="TIMEBALL_STORE"):
            shop.commit(0, LARGE)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("where", ["app", "variable"])
def test_app_with_a_store_gets_a_temporary_one(kind, where, tmp_path, monkeypatch):
    monkeypatch.setattr(objects, "_of_apps", {})
    with kind(tasks=[measure]) as cluster:
        if where == "app":
            App("research", store=tmp_path / "real")
        else:
            monkeypatch.setenv("TIMEBALL_STORE", str(tmp_path / "real"))
        job = measure.enqueue(LARGE)
        cluster.run_due()
        assert job.result() == len(LARGE)
    assert list(tmp_path.glob("real/*")) == []


@pytest.mark.parametrize("kind", [RecordingCluster, ImmediateCluster])
def test_assertions_see_the_committed_jobs_of_an_outbox(kind, shop):
    with kind() as cluster:
        shop.send.using(shop.connection).enqueue(7)
        cluster.assert_not_enqueued()
        shop.connection.rollback()
        cluster.assert_not_enqueued()
        shop.commit(8)
        with pytest.raises(AssertionError, match="expected no job"):
            cluster.assert_not_enqueued(shop.send)
        shop.commit(9)
        cluster.clear()
        cluster.assert_not_enqueued()


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("method", ["run_due", "run_until_idle", "advance"])
def test_jobs_of_an_outbox_run_with_those_that_they_write(kind, method, shop):
    with kind(tasks=shop.app) as cluster:
        shop.commit(1)
        getattr(cluster, method)()
        assert shop.sent == [1, 2]


@pytest.mark.parametrize("method", ["run_due", "run_until_idle", "advance"])
async def test_async_cluster_runs_the_jobs_of_an_outbox_unless_it_is_unreachable(method, shop):
    async with VirtualCluster(tasks=shop.app) as cluster:
        shop.commit(3)
        with cluster.unreachable():
            await cluster.advance(seconds=1)
        assert shop.sent == []
        await cluster.advance(minutes=1)
        shop.commit(1)
        await getattr(cluster, method)()
        assert shop.sent == [3, 1, 2]


def test_rows_from_before_the_test_stay_in_the_outbox(shop):
    with RecordingCluster():
        shop.commit(7)
    with RecordingCluster() as cluster:
        shop.commit(8)
        assert [job.args["number"] for job in cluster.enqueued()] == [8]
    assert shop.outbox.status().pending == 1
