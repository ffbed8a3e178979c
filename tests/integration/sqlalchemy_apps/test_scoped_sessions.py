"""`run.transaction` with Flask-SQLAlchemy's `db.session`, and other scoped sessions."""

import asyncio
from datetime import timedelta
from types import SimpleNamespace

import pytest
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import MetaData, text
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine

from support.tasks.transactions import lose_checkpoint
from timeball import App, Retry, current_execution
from timeball.client import CheckpointError
from timeball.client.sqlalchemy import add_tables
from timeball.testing import ImmediateCluster, SyncVirtualCluster

HOUR = timedelta(hours=1)
RETRY = Retry(max_attempts=2, initial_ms=1, max_ms=1)


@pytest.fixture(params=["psycopg2", "pysqlite"])
def bank(request, url_of):
    web = Flask(__name__)
    web.config["SQLALCHEMY_DATABASE_URI"] = url_of(request.param)
    db, jobs = SQLAlchemy(web), App("bank")

    class Account(db.Model):
        id = db.Column(db.Integer, primary_key=True)
        balance = db.Column(db.Integer, default=500)

    @jobs.around_run
    def in_flask(run):
        with web.app_context():
            yield

    def account():
        return db.session.get_one(Account, 1)

    def debit(_, amount) -> None:
        account().balance -= amount

    def balance():
        with web.app_context():
            return account().balance

    with web.app_context():
        add_tables(db.metadata, db.engine.name)
        db.create_all()
        db.session.add(Account())
        db.session.commit()
        engine = db.engine
    yield SimpleNamespace(db=db, jobs=jobs, account=account, debit=debit, balance=balance)
    engine.dispose()


def finish(task):
    """Return the result and the warnings of a job on a worker."""
    with SyncVirtualCluster(tasks=[task], patience_s=60) as cluster:
        job = task.enqueue()
        return job.result(), cluster.client().execution(job.execution_id).warnings or ()


def test_writes_through_db_session_commit_once(bank, monkeypatch):
    @bank.jobs.task(retry=RETRY)
    def withdraw() -> int:
        run, loaded = current_execution(), bank.account()

        def debit_twice(session) -> None:
            bank.debit(session, 100)
            loaded.balance -= 10

        run.sync.transaction("debit", bank.db.session, debit_twice)
        attempts.append(run.attempt)
        run.sync.sleep("wait", HOUR)
        return loaded.balance

    attempts = []
    lose_checkpoint(monkeypatch, "debit")
    assert (finish(withdraw), bank.balance(), attempts[0]) == ((390, ()), 390, 2)


def test_concurrent_calls_take_turns_and_an_error_rolls_back_only_its_own(bank):
    def fail(session) -> None:
        bank.debit(session, 100)
        session.flush()
        raise LookupError

    @bank.jobs.task
    async def withdraw() -> None:
        run, session = current_execution(), bank.db.session
        calls = [run.transaction(name, session, bank.debit, 1) for name in "abcd"]
        await asyncio.gather(run.transaction("e", session, fail), *calls, return_exceptions=True)

    assert (finish(withdraw), bank.balance()) == ((None, ()), 496)


def test_earlier_changes_of_the_session_are_not_lost(bank):
    @bank.jobs.task
    def withdraw() -> None:
        bank.account().balance = 300
        current_execution().sync.transaction("debit", bank.db.session, bank.debit, 100)

    assert (finish(withdraw), bank.balance()) == ((None, ()), 200)


def test_call_inside_the_applications_own_transaction_is_refused(bank):
    @bank.jobs.task
    def withdraw() -> None:
        with bank.db.session.begin():
            current_execution().sync.transaction("debit", bank.db.session, bank.debit, 100)

    with ImmediateCluster(), pytest.raises(CheckpointError, match=r"outside session\.begin"):
        withdraw.enqueue()
    assert bank.balance() == 500


def test_write_beside_the_transactions_connection_fails_the_job(bank):
    @bank.jobs.task
    def withdraw() -> None:
        current_execution().sync.transaction("debit", bank.db.engine, bank.debit, 100)

    with (
        ImmediateCluster(),
        pytest.raises(CheckpointError, match=r"uncommitted.*such as db\.session"),
    ):
        withdraw.enqueue()
    assert bank.balance() == 500


async def test_async_scoped_session_commits_and_is_removed(url_of, timeball_immediate):
    engine = create_async_engine(url_of("asyncpg"))
    scoped = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)

    async def book(_) -> None:
        await scoped.execute(text("CREATE TABLE ledger AS SELECT 7 AS amount"))

    @App("bank").task
    async def withdraw() -> None:
        await current_execution().transaction("book", scoped, book)

    add_tables(metadata := MetaData(), engine.name)
    async with engine.begin() as connection:
        await connection.run_sync(metadata.create_all)
    await withdraw.aenqueue()
    async with engine.connect() as connection:
        assert await connection.scalar(text("SELECT * FROM ledger")) == 7
    await engine.dispose()
    assert not scoped.registry.registry
