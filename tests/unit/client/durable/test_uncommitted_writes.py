"""A checkpoint whose function leaves writes in an open SQLAlchemy session."""

import pytest

from support.tasks.replays import started

sqlalchemy = pytest.importorskip("sqlalchemy")
orm = pytest.importorskip("sqlalchemy.orm")


class Base(orm.DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id = orm.mapped_column(sqlalchemy.Integer, primary_key=True)
    state = orm.mapped_column(sqlalchemy.String)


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


async def warnings_of(*functions):
    def pay() -> None:
        for function in functions:
            function()

    async with started(lambda run: run.checkpoint("pay", pay)) as execution:
        await execution.result()
        return (await execution.view()).warnings


@pytest.mark.parametrize("write", WRITES)
async def test_uncommitted_write_of_a_checkpoint_is_warned_of(session, write):
    (warning,) = await warnings_of(lambda: WRITES[write](session))
    assert warning.startswith("checkpoint 'pay' has left uncommitted writes")


@pytest.mark.parametrize("write", WRITES)
async def test_committed_write_and_a_later_read_cause_no_warning(session, write):
    read = sqlalchemy.select(Order)
    assert not await warnings_of(
        lambda: WRITES[write](session), session.commit, lambda: session.scalars(read).all()
    )


async def test_the_watch_does_not_intercept_queries(session):
    """In SQLAlchemy 2.0, any such listener makes `yield_per` with `selectinload` raise."""
    await warnings_of()
    assert not session.dispatch.do_orm_execute
