from contextlib import closing

import pytest

from support.directories import Product


@pytest.fixture
def product(tmp_path):
    with closing(Product(tmp_path)) as product:
        yield product
