"""A worker says so if its Python is newer than the tested ones."""

import sys
import tomllib
from datetime import timedelta
from pathlib import Path

import pytest

from support.programs import PROGRAMS
from support.tasks.replays import result_of
from timeball.client.runtime import python_version


@pytest.mark.parametrize("behind", [0, 1])
async def test_workers_warn_once_of_an_untested_python(monkeypatch, caplog, behind):
    monkeypatch.setattr(python_version, "NEWEST_TESTED", (3, sys.version_info.minor - behind))
    python_version.warn_if_untested.cache_clear()
    for _ in range(2):
        await result_of(lambda run: run.sleep("nap", timedelta(seconds=1)))
    assert caplog.text.count("is tested up to Python") == behind


def test_the_newest_tested_python_is_declared_built_and_installed():
    project = tomllib.loads((Path(__file__).parents[4] / "pyproject.toml").read_text())
    major, minor = python_version.NEWEST_TESTED
    versions = [each for each in project["project"]["classifiers"] if "Python ::" in each]
    assert versions[-1].endswith(f" {major}.{minor}")
    assert project["tool"]["cibuildwheel"]["build"][-1] == f"cp{major}{minor}-*"
    assert f"python{major}.{minor}" in PROGRAMS
