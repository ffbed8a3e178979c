"""The tutorial prints what it shows."""

import contextlib

import pytest

from support.directories import Product
from support.tutorial import Reader, steps


@pytest.mark.timeout(300)
async def test_the_tutorial_prints_what_it_shows(tmp_path):
    reader = Reader(tmp_path)
    try:
        for step in steps():
            await reader.follow(*step)
        assert "1 passed" in reader.output
    finally:
        with contextlib.closing(Product(tmp_path)):  # ends the directory's node
            if reader.first is not None:
                await reader.press_ctrl_c()
