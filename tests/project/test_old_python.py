"""An environment that an unsupported Python has made, such as a Mac's own 3.9."""

import os
import shutil
import subprocess
import sys
import venv

import pytest

from support.building import ROOT

AS_OLD = "import sys; sys.version_info = (3, 9, 6); sys.version = '3.9.6'\n"


@pytest.fixture
def clone(tmp_path):
    shutil.copy(ROOT / "Makefile", tmp_path)
    venv.create(tmp_path / ".venv", symlinks=True)
    (tmp_path / ".venv/installed").touch()
    return tmp_path


def make_old(clone):
    (packages,) = clone.glob(".venv/lib/*/site-packages")
    (packages / "old.pth").write_text(AS_OLD)


def make(clone, python):
    command = ["make", f"PYTHON={python}", ".venv/bin/python"]
    variables = {"PATH": os.environ["PATH"]}
    return subprocess.run(command, cwd=clone, env=variables, capture_output=True, text=True)


def test_make_names_the_cause_and_the_remedy(clone):
    make_old(clone)
    done = make(clone, ".venv/bin/python")
    assert done.returncode != 0
    assert ".venv was made by Python 3.9" in done.stdout
    assert "make PYTHON=python3.15" in done.stderr
    assert (clone / ".venv/installed").exists()


@pytest.mark.parametrize("is_old", [True, False])
def test_make_with_a_newer_python_replaces_only_an_old_environment(clone, is_old):
    if is_old:
        make_old(clone)
    assert make(clone, sys.executable).returncode == 0
    assert (clone / ".venv/installed").exists() != is_old
    assert (clone / ".venv/bin/python").exists()


def test_pip_install_names_the_cause_and_the_remedy():
    program = f"import runpy; setup = runpy.run_path('setup.py')\n{AS_OLD}setup['main']()"
    command = [sys.executable, "-P", "-c", program]  # or our wheel/ hides that of setuptools
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert "has Python 3.9.6, but Timeball needs 3.15" in done.stderr
    assert "-m venv --clear .venv" in done.stderr
