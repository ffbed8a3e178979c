"""Keeps the frameworks from reporting to anyone, and runs agents as tasks."""

import pytest

from support.agents.jobs import Jobs
from support.agents.model_server import OFFLINE, ModelServer
from support.tasks.checkouts import checkout
from timeball.client.durable.replay import catch_up
from timeball.testing import RecordingCluster

__all__ = ["checkout"]


@pytest.fixture(autouse=True)
def _offline(monkeypatch):
    for name, value in OFFLINE.items():
        monkeypatch.setenv(name, value)


@pytest.fixture(autouse=True)
def _short_grace(monkeypatch):
    """A replay that differs inside an agent waits this long, in real time."""
    monkeypatch.setattr(catch_up, "_GRACE_S", 0.5)


@pytest.fixture
def model():
    """A model server. Add the answers to its `script`."""
    with ModelServer() as server:
        yield server


@pytest.fixture
def jobs(request):
    marker = request.node.get_closest_marker("timeball")
    with RecordingCluster(raise_errors=False, **(marker.kwargs if marker else {})) as cluster:
        yield Jobs(cluster)
