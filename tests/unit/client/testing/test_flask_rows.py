"""A Flask test sees the rows that its jobs have committed in their own sessions."""

import asyncio
from types import SimpleNamespace

import pytest
from flask import Flask
from flask_sqlalchemy import SQLAlchemy

from timeball.client import App
from timeball.client.testing import ImmediateCluster, SyncVirtualCluster, VirtualCluster


@pytest.fixture
def shop(tmp_path):
    """A shop with two orders, and an application context for the whole test."""
    web, jobs = Flask(__name__), App("shop")
    web.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{tmp_path}/shop.db"
    db = SQLAlchemy(web)

    class Order(db.Model):
        id = db.Column(db.Integer, primary_key=True)
        state = db.Column(db.String, default="new")

    @jobs.task
    def ship(order_id: int) -> None:
        db.session.get_one(Order, order_id).state = "shipped"
        db.session.commit()

    @jobs.task
    async def ship_and_wait(order_id: int) -> None:
        await asyncio.sleep(10)
        ship(order_id)
        await asyncio.sleep(60)

    @jobs.task
    def erase(order_id: int) -> None:
        Order.query.filter_by(id=order_id).delete()
        db.session.commit()

    with web.app_context():
        db.create_all()
        db.session.add_all(orders := [Order(), Order()])
        db.session.commit()
        assert [each.state for each in orders] == ["new", "new"]
        yield SimpleNamespace(**locals())
        db.session.close()
        db.engine.dispose()


@pytest.mark.parametrize("wait", ["result", "run_due"])
def test_plain_test_reads_the_row_that_a_job_has_committed(shop, wait):
    with SyncVirtualCluster(tasks=shop.jobs, patience_s=60) as cluster:
        job = shop.ship.enqueue(1)
        job.result() if wait == "result" else cluster.run_due()
        assert shop.db.session.get(shop.Order, 1).state == "shipped"


@pytest.mark.parametrize("wait", ["result", "run_due"])
async def test_async_test_reads_the_row_that_a_job_has_committed(shop, wait):
    async with VirtualCluster(tasks=shop.jobs, patience_s=60) as cluster:
        job = await shop.ship.aenqueue(1)
        await (job.result() if wait == "result" else cluster.run_due())
        assert shop.orders[0].state == "shipped"


@pytest.mark.parametrize("cluster_type", [ImmediateCluster, SyncVirtualCluster])
def test_row_is_read_if_a_hook_opens_the_context_of_each_job(shop, cluster_type):
    @shop.jobs.around_run
    def in_flask(run):
        with shop.web.app_context():
            yield

    with cluster_type(tasks=shop.jobs), shop.web.app_context():
        order = shop.db.session.get(shop.Order, 1)
        shop.ship.enqueue(1).result()
        assert order.state == "shipped"


def test_commit_of_a_running_job_is_read(shop):
    with SyncVirtualCluster(tasks=shop.jobs) as cluster:
        job, seen = shop.ship_and_wait.enqueue(1), []
        for _ in range(2):
            cluster.advance(seconds=6)
            seen.append((shop.orders[0].state, job.state()))
    assert seen == [("new", "running"), ("shipped", "running")]


def test_deleted_row_is_gone_and_unsaved_changes_stay(shop):
    erased, edited = shop.orders
    edited.state = "edited"
    with SyncVirtualCluster(tasks=shop.jobs, patience_s=60):
        shop.erase.enqueue(erased.id).result()
    assert (shop.db.session.get(shop.Order, erased.id), edited.state) == (None, "edited")
