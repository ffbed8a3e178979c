"""A process reports which core and which allocator it runs on."""

import ctypes.util
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from timeball.cluster.monitoring import build_info
from timeball.cluster.state import store

SERVICE_UNIT = Path(__file__).parents[4] / "configs/timeball@.service"


@pytest.mark.parametrize(
    ("file", "core"),
    [("store.py", "interpreted"), ("store.cpython-311-x86_64-linux-gnu.so", "compiled")],
)
def test_build_info_reports_compiled_or_interpreted_from_the_loaded_module(monkeypatch, file, core):
    monkeypatch.setattr(store, "__file__", file)
    assert build_info.core() == core


def test_build_info_reports_the_allocator_selected_by_the_environment():
    tuned = dict(re.findall(r"Environment=(\w+)=(\S+)", SERVICE_UNIT.read_text()))
    plain = {name: value for name, value in os.environ.items() if name not in tuned}
    program = "from timeball.cluster.monitoring.build_info import allocator; print(allocator())"
    for added, name in (
        ({}, "pymalloc"),
        (tuned, "jemalloc" if ctypes.util.find_library("jemalloc") else "malloc"),
    ):
        output = subprocess.check_output([sys.executable, "-c", program], env=plain | added)
        assert output.decode().strip() == name
