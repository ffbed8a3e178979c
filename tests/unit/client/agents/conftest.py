"""Keeps the frameworks from reporting to anyone, and runs agents as tasks."""

import pytest

from support.agents.jobs import Jobs
from support.agents.model_server import OFFLINE, ModelServer
from support.tasks.checkouts import checkout
from timeball.testing import RecordingCluster

__all__ = ["checkout"]


@pytest.fixture(autouse=True)
def _offline(monkeypatch):
    for name, value in OFFLINE.items():
        monkeypatch.setenv(name, value)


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
