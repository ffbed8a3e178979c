"""The network and the workstation that the tests on real hosts share."""

import os

import pytest

from support.hosts import network, sandbox
from support.hosts.runbook_site import Site


@pytest.fixture(scope="session", autouse=True)
def _network():
    if sandbox.INSIDE not in os.environ:
        pytest.skip("only `make test-hosts` runs the tests on real hosts")
    network.create()


@pytest.fixture(scope="session")
def _site():
    site = Site()
    yield site
    site.workstation.close()


@pytest.fixture
def site(_site):
    """The workstation, with no host yet."""
    yield _site
    _site.reset()
