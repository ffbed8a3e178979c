"""A session that is closed without a commit drops its jobs, and says so."""

from contextlib import suppress

import pytest
from sqlalchemy import NullPool, create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

WARNING = "closed without a commit"


@pytest.fixture
def engine(tmp_path):
    return create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=NullPool)


@pytest.mark.parametrize("end", ["commit", "rollback", "flush"])
def test_only_a_forgotten_end_warns(shop, engine, caplog, end):
    with Session(engine) as session:
        for _ in range(2):
            shop.send.using(session).enqueue(1)
            getattr(session, end)()
    assert caplog.text.count(WARNING) == (end == "flush")
    assert len(shop.states()) == 2 * (end == "commit")


def test_a_savepoint_is_no_commit(shop, engine, caplog):
    session = scoped_session(sessionmaker(engine))
    shop.send.using(session).enqueue(1)
    with session.begin_nested():
        shop.send.using(session).enqueue(2)
    session.remove()
    assert (caplog.text.count(WARNING), shop.states()) == (1, [])


def test_an_error_does_not_warn(shop, engine, caplog):
    with suppress(LookupError), Session(engine) as session:
        shop.send.using(session).enqueue(1)
        raise LookupError
    assert WARNING not in caplog.text


def test_autocommit_does_not_warn(shop, engine, caplog):
    with Session(engine.execution_options(isolation_level="AUTOCOMMIT")) as session:
        shop.send.using(session).enqueue(1)
    assert (WARNING in caplog.text, len(shop.states())) == (False, 1)


def test_a_transaction_around_the_session_does_not_warn(shop, engine, caplog):
    with engine.begin() as connection, Session(connection) as session:
        shop.send.using(session).enqueue(1)
    assert (WARNING in caplog.text, len(shop.states())) == (False, 1)


@pytest.mark.parametrize("end", ["commit", "flush"])
async def test_an_async_session_warns_too(shop, tmp_path, caplog, end):
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/shop.db", poolclass=NullPool)
    async with AsyncSession(engine) as session:
        await shop.send.using(session).aenqueue(1)
        await getattr(session, end)()
    assert caplog.text.count(WARNING) == (end == "flush")
