"""These tests run in a Windows Python, which `make test-windows` starts under Wine."""

import sys
from contextlib import closing

import pytest

from support.windows import WindowsProduct


@pytest.fixture
def product(tmp_path):
    if sys.platform != "win32":
        pytest.skip("needs Windows: run `make test-windows`")
    with closing(WindowsProduct(tmp_path)) as product:
        yield product
