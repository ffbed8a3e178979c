"""Nodes run on jemalloc where there is one, unless whoever starts them has chosen."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from timeball.cluster import allocator


@pytest.mark.parametrize("name", allocator.JEMALLOC)
def test_a_choice_that_was_made_stands(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(allocator, "installed", lambda: True)
    assert allocator.additions_to({name: "mine"}) == {}
    assert allocator.additions_to({name: ""}) == allocator.JEMALLOC


def test_nothing_is_asked_for_that_is_not_there(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(allocator, "installed", lambda: False)
    assert allocator.additions_to({}) == {}


def test_a_process_tells_what_it_runs_on() -> None:
    plain = {name: value for name, value in os.environ.items() if name not in allocator.JEMALLOC}
    ask = [sys.executable, "-c", "from timeball.cluster.allocator import in_use; print(in_use())"]
    for added, name in (
        ({}, "pymalloc"),
        ({"PYTHONMALLOC": "malloc"}, "malloc"),
        (allocator.additions_to(plain), "jemalloc" if allocator.installed() else "pymalloc"),
    ):
        assert subprocess.check_output(ask, env={**plain, **added}, text=True).strip() == name


def test_the_service_unit_offers_the_same() -> None:
    unit = (Path(__file__).parents[2] / "configs/timeball@.service").read_text()
    assert dict(re.findall(r"Environment=(\w+)=(\S+)", unit)) == allocator.JEMALLOC
