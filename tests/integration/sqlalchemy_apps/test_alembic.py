"""Alembic's autogenerate, with Timeball's tables in the application's metadata."""

import re
from contextlib import closing
from pathlib import Path

import pytest
import sqlalchemy as sa
from alembic import command
from alembic.config import Config

from timeball import App, Outbox, current_execution
from timeball.client.fencing import postgres, sqlite
from timeball.client.sqlalchemy import add_tables

ENV = """
from alembic import context

given = context.config.attributes
with given["engine"].begin() as connection:
    context.configure(connection, target_metadata=given["metadata"], compare_server_default=True)
    context.run_migrations()
"""
CONVENTION = {
    "ix": "ix_%(column_0_label)s",
    "uq": "uq_%(table_name)s_%(column_0_name)s",
    "pk": "pk_%(table_name)s",
}


@pytest.fixture(params=["psycopg2", "pysqlite"])
def engine(request, engine_of):
    return engine_of(request.param)


@pytest.fixture(params=[None, CONVENTION], ids=["default names", "naming convention"])
def config(request, engine, tmp_path):
    metadata = sa.MetaData(naming_convention=request.param)
    add_tables(metadata, engine.name)
    add_tables(metadata, engine.name)
    config = Config(tmp_path / "alembic.ini", attributes={"engine": engine, "metadata": metadata})
    command.init(config, str(tmp_path / "migrations"))
    (tmp_path / "migrations/env.py").write_text(ENV)
    return config


def create_tables(engine):
    Outbox(engine).create_tables()
    with closing(engine.raw_connection()) as pooled:
        fencing = sqlite if engine.name == "sqlite" else postgres
        fencing.create_tables(pooled.driver_connection)


def test_autogenerate_creates_tables_that_work_and_then_leaves_them_alone(
    config, engine, timeball_immediate
):
    command.revision(config, autogenerate=True)
    command.upgrade(config, "head")
    create_tables(engine)
    command.check(config)

    outbox = Outbox(engine)

    @App("shop", outbox=outbox).task
    def pay() -> int:
        return current_execution().sync.transaction("pay", engine, lambda _: 7)

    with engine.begin() as connection:
        job = pay.using(connection).enqueue()
    assert job.result() == 7
    with closing(engine.raw_connection()) as pooled:
        fencing = sqlite if engine.name == "sqlite" else postgres
        ages_s = (60, -60)
        assert [fencing.forget(pooled.driver_connection, older_than_s=x) for x in ages_s] == [0, 1]


def test_autogenerate_leaves_alone_the_tables_that_timeball_has_created(config, engine):
    create_tables(engine)
    if engine.name == "sqlite":
        script = Path(command.revision(config, autogenerate=True).path).read_text()
        assert re.findall(r" op\.(\w+)", script) == ["create_index", "drop_index"]
        command.upgrade(config, "head")
    command.check(config)
