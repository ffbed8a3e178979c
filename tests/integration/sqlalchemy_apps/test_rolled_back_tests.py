"""The outbox under SQLAlchemy's fixture that rolls each test back."""

import asyncio

import pytest
from sqlalchemy import event, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from timeball import App, NotFound, Outbox


class Shop:
    def __init__(self, engine):
        self.outbox, self.sent = Outbox(engine), []
        self.outbox.create_tables()

        @App("shop", outbox=self.outbox).task
        def send(number: int) -> int:
            self.sent.append(number)
            return number

        self.send = send


@pytest.fixture(params=["psycopg2", "pysqlite"])
def engine(request, engine_of):
    return engine_of(request.param)


@pytest.fixture
def shop(engine):
    return Shop(engine)


@pytest.fixture
def session(engine, shop):
    with engine.connect() as connection:
        if engine.name == "sqlite":  # its driver would begin only after the first savepoint
            event.listen(connection, "begin", lambda each: each.exec_driver_sql("BEGIN"))
        connection.begin()
        with Session(connection, join_transaction_mode="create_savepoint") as session:
            yield session
    assert shop.outbox.status().pending == 0


@pytest.mark.parametrize("cluster", ["timeball_immediate", "timeball_sync_cluster"])
def test_handle_of_a_committed_row_gives_the_result(request, cluster, shop, session):
    request.node.add_marker(pytest.mark.timeball(tasks=[shop.send]))
    request.getfixturevalue(cluster)
    job = shop.send.using(session).enqueue(7)
    with pytest.raises(NotFound):
        job.result()
    session.commit()
    assert job.result() == 7


def test_relay_sends_once_what_the_session_has_committed(shop, session, timeball_immediate):
    shop.send.using(session).enqueue(1)
    session.rollback()
    shop.send.using(session).enqueue(2)
    with session.begin_nested() as savepoint:
        shop.send.using(session).enqueue(3)
        savepoint.rollback()
    with session.begin_nested():
        shop.send.using(session).enqueue(4)
    session.commit()
    shop.send.using(session).enqueue(5)
    assert shop.outbox.status().pending == 2
    shop.outbox.relay()
    assert shop.sent == [2, 4]

    session.rollback()
    shop.send.using(session).enqueue(6)
    session.commit()
    session.execute(text("SELECT 1"))
    shop.outbox.relay()
    assert shop.sent == [2, 4, 6]


async def test_relay_sends_what_an_async_session_has_committed(url_of, timeball_immediate):
    engine = create_async_engine(url_of("asyncpg"))
    shop = Shop(engine)
    async with engine.connect() as connection:
        await connection.begin()
        async with AsyncSession(connection, join_transaction_mode="create_savepoint") as session:
            await shop.send.using(session).aenqueue(7)
            await session.commit()
            await asyncio.to_thread(shop.outbox.relay)
    await engine.dispose()
    assert shop.sent == [7]
