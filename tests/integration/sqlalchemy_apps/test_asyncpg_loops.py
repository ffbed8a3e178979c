"""The FastAPI guide's application on PostgreSQL, under `TestClient`, in each test cluster."""

import importlib
import logging
import sys

import pytest
from fastapi.testclient import TestClient

from support import samples
from support.building import ROOT
from timeball.testing import ImmediateCluster, RecordingCluster, SyncVirtualCluster


@pytest.fixture
def cafe(url_of, tmp_path, monkeypatch):
    files = samples.files_of(ROOT / "docs/guides/flask-and-fastapi.md")
    url = url_of("asyncpg").render_as_string()
    files["cafe.py"] = files["cafe.py"].replace("sqlite+aiosqlite:///cafe.db", url)
    samples.save(files, tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("timeball.configure", lambda **_: None)  # it would outlast the test
    monkeypatch.setattr("timeball.on_startup", lambda hook: hook)  # and so would this
    importlib.import_module("cafe_views")
    yield sys.modules["cafe"]
    del sys.modules["cafe"], sys.modules["cafe_views"]


@pytest.mark.parametrize("has_lifespan", [False, True])
@pytest.mark.parametrize("kind", [ImmediateCluster, RecordingCluster, SyncVirtualCluster])
def test_views_and_jobs_share_an_engine(cafe, kind, has_lifespan, caplog):
    hooks = [cafe.run_lifespan] * has_lifespan
    with kind(tasks=cafe.jobs, on_startup=hooks) as cluster, TestClient(cafe.web) as client:
        for _ in range(2):
            order = client.post("/orders").json()
            cluster.run_until_idle()
            assert client.get(f"/orders/{order['id']}").json() == {"state": "ready"}
        assert cafe.prepare.enqueue(order["id"]).id
        cluster.run_until_idle()
    assert [each.message for each in caplog.records if each.levelno >= logging.WARNING] == []


def test_client_may_be_older_than_the_cluster(cafe):
    with TestClient(cafe.web) as client, RecordingCluster() as cluster:
        order = client.post("/orders").json()
        cluster.run_due()
        assert client.get(f"/orders/{order['id']}").json() == {"state": "ready"}
