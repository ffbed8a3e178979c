import os
import sys
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from support.directories import SERVICE_USER, Product


@pytest.fixture
def product(tmp_path):
    with closing(Product(tmp_path)) as product:
        yield product


@pytest.fixture
def of_service():
    """A product whose empty directory belongs to `SERVICE_USER`, while the test runs as root."""
    if os.geteuid():
        pytest.skip("only root can run programs as other users")
    installed = (sys.prefix, sys.base_prefix)
    if not all(each.stat().st_mode & 0o001 for one in installed for each in Path(one).parents):
        pytest.skip("other users cannot reach this Python")
    with tempfile.TemporaryDirectory() as root, closing(Product(Path(root))) as product:
        product.root.chmod(0o755)
        product.jobs.mkdir(parents=True)
        os.chown(product.jobs, SERVICE_USER, SERVICE_USER)
        yield product
