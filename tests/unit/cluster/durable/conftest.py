"""Provides the `driver` and `history_nodes` fixtures."""

import pytest

from support.archive.history_nodes import history_nodes  # noqa: F401
from support.workflows.durable_driver import DurableDriver


@pytest.fixture
def driver():
    driver = DurableDriver()
    yield driver
    driver.check()
