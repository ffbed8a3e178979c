"""Each job has its own Flask context and its own SQLAlchemy session."""

import asyncio
import threading
from contextlib import ExitStack
from contextvars import ContextVar
from datetime import timedelta

import pytest
from flask import Flask, g
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from support.tasks import flask_shop, rounded
from timeball.client import App, Retry, current_execution
from timeball.client.testing import VirtualCluster
from timeball.client.worker.hosting import django_requests


@pytest.fixture
def app():
    return App("shop", retry=Retry(max_attempts=1))


@pytest.mark.parametrize("is_async", [False, True])
async def test_jobs_do_not_share_a_flask_context_that_was_pushed_on_import(app, is_async):
    web, both, torn_down = Flask(__name__), threading.Barrier(2, timeout=60), []
    web.teardown_appcontext(lambda _: torn_down.append(list(g)))

    def plain(name: str):
        g.customer = name
        both.wait()
        return f"{g.customer} of {g.shop}"

    async def awaited(name: str):
        g.customer = name
        await asyncio.sleep(1)
        return f"{g.customer} of {g.shop}"

    greet = app.task(awaited if is_async else plain)
    with web.app_context():
        g.shop = "acme"
        async with VirtualCluster(tasks=app, patience_s=60) as cluster:
            jobs = await greet.submit_many(cluster.client(), [("ann",), ("bob",)])
            assert [await job.result() for job in jobs] == ["ann of acme", "bob of acme"]
        assert torn_down == [["customer"]] * 2


@pytest.mark.slow
async def test_jobs_in_one_process_share_no_flask_context_and_no_variable():
    async with VirtualCluster(tasks=[flask_shop.swap_customer], patience_s=60):
        for name in ("ann", "bob", "eve"):
            assert await (await flask_shop.swap_customer.aenqueue(name)).result() == [None] * 2


@pytest.mark.slow
async def test_each_job_in_a_django_process_has_the_variables_of_its_imports():
    async with VirtualCluster(tasks=[django_requests._managed(rounded.third)], patience_s=60):
        assert [await (await rounded.third.aenqueue()).result() for _ in "ab"] == ["0.33"] * 2


@pytest.mark.parametrize("pusher", ["task", "hook"])
async def test_a_job_may_leave_a_flask_context_pushed(app, pusher):
    web = Flask(__name__)

    @app.task
    async def greet():
        if pusher == "task":
            web.app_context().push()
        return "hello"

    if pusher == "hook":
        app.before_run(lambda run: web.app_context().push())
    with web.app_context():
        async with VirtualCluster(tasks=app, patience_s=60):
            assert await (await greet.aenqueue()).result() == "hello"


CREATE, SELECT = text("create table orders (how text)"), text("select how from orders")
INSERT = text("insert into orders values (:how)")
STATES = {"error": "dead", "suspension": "suspended", "cancel": "cancelled", "commit": "succeeded"}


async def test_a_session_of_flask_sqlalchemy_is_closed_however_the_job_ends(app, tmp_path):
    web = Flask(__name__)
    web.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{tmp_path}/shop.db"
    db, sessions = SQLAlchemy(web), set()
    with web.app_context(), (engine := db.engine).begin() as connection:
        connection.execute(CREATE)

    @app.around_run
    def in_flask(run):
        with web.app_context():
            yield

    @app.task
    def order(how: str):
        run = current_execution()
        sessions.add(db.session())
        db.session.execute(INSERT, {"how": how})
        assert how != "error"
        if how == "suspension":
            run.sync.sleep("nap", timedelta(days=1))
        db.session.commit()

    async with VirtualCluster(tasks=app, patience_s=60) as cluster:
        for how in ("error", "suspension", "commit"):
            job = await order.aenqueue(how)
            await cluster.advance(seconds=30)
            assert (await job.state(), engine.pool.checkedout()) == (STATES[how], 0)
    with engine.connect() as connection:
        assert (connection.scalars(SELECT).all(), len(sessions)) == (["commit"], 3)
    engine.dispose()


async def test_an_async_session_is_closed_however_the_job_ends(app, tmp_path):
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/shop.db")
    session = ContextVar("session")
    async with engine.begin() as connection:
        await connection.execute(CREATE)

    @app.around_run
    async def in_transaction(run):
        with ExitStack() as closing:
            async with async_sessionmaker(engine).begin() as opened:
                session.set(opened)
                try:
                    yield
                finally:
                    closing.enter_context(cluster.elsewhere())

    @app.task(timeout=timedelta(seconds=20))
    async def order(how: str):
        run = current_execution()
        with cluster.elsewhere():
            await session.get().execute(INSERT, {"how": how})
        assert how != "error"
        if how == "suspension":
            await run.sleep("nap", timedelta(days=1))
        if how == "cancel":
            await run.client.cancel(run.job_id)
        await asyncio.sleep(0 if how == "commit" else 60)

    async with VirtualCluster(tasks=app, patience_s=60) as cluster:
        for how, state in {"timeout": "dead", **STATES}.items():
            job = await order.aenqueue(how)
            await cluster.advance(seconds=30)
            assert (how, await job.state(), engine.pool.checkedout()) == (how, state, 0)
    async with engine.connect() as connection:
        assert (await connection.scalars(SELECT)).all() == ["commit"]
    await engine.dispose()
