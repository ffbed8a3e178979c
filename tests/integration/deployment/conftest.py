"""A private network of machines for each test."""

from contextlib import closing

import pytest

from support.deployment.machines import Network


@pytest.fixture
def network(tmp_path):
    with closing(Network(tmp_path / "machines")) as network:
        yield network
