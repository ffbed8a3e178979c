"""The application's tests. Each has a cluster inside this process, so they need nothing running."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from app import app, owners
from fastapi.testclient import TestClient
from tasks import jobs

from timeball.testing import RecordingCluster, SyncVirtualCluster

ann = TestClient(app, headers={"User": "ann"})
bob = TestClient(app, headers={"User": "bob"})


@pytest.fixture(autouse=True)
def database(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("CAFE_DATABASE", f"sqlite+aiosqlite:///{tmp_path}/cafe.db")
    with TestClient(app):  # runs the lifespan
        yield


@jobs.task
def payroll() -> str:
    return "secret"


def order(item: str = "tea", quantity: int = 2) -> str:
    response = ann.post("/orders", json={"item": item, "quantity": quantity})
    return f"/orders/{response.json()['id']}"


def show(url: str) -> Any:
    return ann.get(url).json()


@pytest.mark.usefixtures("timeball_immediate")
def test_finished_order_shows_its_receipt() -> None:
    url = order()

    assert ann.get("/sales").json() == {"cents": 700}
    assert show(url)["receipt"]["total_cents"] == 700
    assert ann.delete(url).status_code == 409


@pytest.mark.timeball(raise_errors=False)
def test_failed_order_shows_its_error(timeball_recording: RecordingCluster) -> None:
    url = order("cake")
    assert show(url) == {"state": "scheduled", "progress": None}

    timeball_recording.run_due()
    assert show(url) == {"state": "dead", "progress": None, "error": "we do not sell cake"}


@pytest.mark.timeball(jobs)
def test_running_order_shows_its_progress_and_is_cancelled(
    timeball_sync_cluster: SyncVirtualCluster,
) -> None:
    url = order(quantity=100)
    timeball_sync_cluster.advance(seconds=10)
    assert show(url)["state"] == "running"
    assert 0 < show(url)["progress"]["done"] <= 20

    assert ann.delete(url).status_code == 202
    timeball_sync_cluster.advance(seconds=1)
    assert show(url)["state"] == "cancelled"


@pytest.mark.usefixtures("timeball_recording")
def test_another_user_cannot_see_or_cancel_an_order() -> None:
    url = order()

    assert bob.get(url).status_code == 404
    assert bob.delete(url).status_code == 404
    assert show(url)["state"] == "scheduled"


@pytest.mark.usefixtures("timeball_immediate")
def test_job_of_another_task_is_not_found_even_for_its_owner() -> None:
    job = payroll.enqueue()
    assert job.result() == "secret"
    owners[job.id] = "ann"

    assert ann.get(f"/orders/{job.id}").status_code == 404
