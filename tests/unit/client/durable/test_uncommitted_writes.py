"""A checkpoint whose function leaves writes in an open SQLAlchemy session."""

import asyncio
import subprocess
import sys
from contextlib import suppress

import pytest

from support.tasks.replays import HOUR, started
from timeball.client import TaskFailed, current_execution, task

sqlalchemy = pytest.importorskip("sqlalchemy")
orm = pytest.importorskip("sqlalchemy.orm")


class Base(orm.DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id = orm.mapped_column(sqlalchemy.Integer, primary_key=True)
    state = orm.mapped_column(sqlalchemy.String)
    status = orm.synonym("state")


PAY = "UPDATE orders SET state = 'paid'"


def assign(session):
    session.get_one(Order, 1).state = "paid"


def flush(session):
    assign(session)
    session.flush()


def in_savepoint(session):
    with session.begin_nested():
        assign(session)


WRITES = {
    "assign": assign,
    "flush": flush,
    "savepoint": in_savepoint,
    "add": lambda session: session.add(Order(id=2)),
    "delete": lambda session: session.delete(session.get_one(Order, 1)),
    "statement": lambda session: session.execute(sqlalchemy.update(Order).values(state="paid")),
    "text": lambda session: session.execute(sqlalchemy.text(PAY)),
    "driver": lambda session: session.connection().exec_driver_sql(f"-- pay\n{PAY}"),
}


@pytest.fixture
def session(tmp_path):
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop.db")
    Base.metadata.create_all(engine)
    with orm.Session(engine) as session:
        session.add(Order(id=1, state="new"))
        session.commit()
        yield session
    engine.dispose()


async def error_of_task(body):
    async with started(body) as execution:
        try:
            await execution.result()
        except TaskFailed as error:
            assert not [one async for one in execution.client.checkpoints(execution.job.id)]
            return str(error)
        return ""


async def error_of(*functions):
    def pay() -> None:
        for function in functions:
            function()

    async def body(run):
        with suppress(Exception):  # catching it does not help
            await run.checkpoint("pay", pay)
        await run.sleep("wait", HOUR)

    return await error_of_task(body)


@pytest.mark.parametrize("write", WRITES)
async def test_uncommitted_write_of_a_checkpoint_fails_the_job(session, write):
    assert "'pay' has left uncommitted writes" in await error_of(lambda: WRITES[write](session))


@pytest.mark.parametrize("write", WRITES)
async def test_committed_write_and_a_later_read_cause_no_failure(session, write):
    read = sqlalchemy.select(Order)
    assert not await error_of(
        lambda: WRITES[write](session), session.commit, lambda: session.scalars(read).all()
    )


@pytest.mark.parametrize("is_plain", [False, True])
@pytest.mark.parametrize("has_committed", [False, True])
async def test_change_of_an_object_that_was_loaded_earlier_fails(session, has_committed, is_plain):
    def load():
        order = session.get_one(Order, 1)
        if has_committed:
            session.commit()
        return lambda: setattr(order, "state", "paid")

    @task
    def plain() -> None:
        current_execution().sync.checkpoint("pay", load())

    body = plain if is_plain else lambda run: run.checkpoint("pay", load())
    assert "'pay' has left uncommitted writes" in await error_of_task(body)


async def test_changes_outside_the_function_cause_no_failure(session):
    async def body(run):
        order = session.get_one(Order, 1)

        async def change():
            order.state = "packed"

        await asyncio.gather(run.checkpoint("wait", asyncio.sleep, 1), change())
        await run.checkpoint("look", lambda: order.state)

    assert not await error_of_task(body)


@pytest.mark.parametrize(("level", "fails"), [("SERIALIZABLE", True), ("AUTOCOMMIT", False)])
async def test_write_on_a_connection_fails_unless_it_commits_itself(session, level, fails):
    with session.bind.connect().execution_options(isolation_level=level) as connection:
        assert bool(await error_of(lambda: connection.exec_driver_sql(PAY))) == fails


async def test_commit_inside_the_transaction_of_a_test_causes_no_failure(session):
    with session.bind.begin() as connection, orm.Session(connection) as inner:
        assert not await error_of(lambda: flush(inner), inner.commit)


FIRST_CHECKPOINT = """
import sys, threading
from timeball import current_execution, task
from timeball.testing import ImmediateCluster
from sqlalchemy import create_engine, event, orm, text

def first_checkpoint_meanwhile(*_):
    thread = threading.Thread(target=step.enqueue)
    thread.start()
    thread.join()

@task
def step() -> None:
    current_execution().sync.checkpoint("step", print, "done")

event.listen(orm.Session, "after_begin", first_checkpoint_meanwhile)
with ImmediateCluster(), orm.Session(create_engine("sqlite://")) as session:
    session.execute(text("SELECT 1"))
"""


def test_first_checkpoint_of_a_process_fails_no_query_of_another_thread():
    command = [sys.executable, "-c", FIRST_CHECKPOINT]
    assert subprocess.check_output(command, text=True, timeout=100) == "done\n"
