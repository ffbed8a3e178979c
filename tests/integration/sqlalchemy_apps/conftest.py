"""Engines for an empty database, by the name of their driver."""

import pytest
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy import URL, create_engine


@pytest.fixture
def url_of(request, tmp_path):
    def url_of(driver):
        if "sqlite" in driver:
            return URL.create(f"sqlite+{driver}", database=str(tmp_path / "shop.db"))
        parts = conninfo_to_dict(request.getfixturevalue("database"))
        user, name = parts.pop("user"), parts.pop("dbname")
        if driver == "pg8000":
            parts = {"unix_sock": f"{parts['host']}/.s.PGSQL.5432"}
        return URL.create(f"postgresql+{driver}", user, database=name, query=parts)

    return url_of


@pytest.fixture
def engine_of(request, url_of):
    def engine_of(driver, **options):
        engine = create_engine(url_of(driver), **options)
        request.addfinalizer(engine.dispose)
        return engine

    return engine_of
