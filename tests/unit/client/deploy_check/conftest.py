"""Provides `client`, of a virtual cluster, and `history_nodes`."""

import pytest

from support.archive.history_nodes import history_nodes
from timeball.client.testing import VirtualCluster

__all__ = ["history_nodes"]


@pytest.fixture
async def client():
    async with VirtualCluster(patience_s=60) as cluster:
        yield cluster.client()
