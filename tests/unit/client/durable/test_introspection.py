"""What durable tasks read from Python's private state, on each supported version."""

import subprocess
import sys

import pytest

from support import introspection_checks
from support.programs import program

NEWER = [pytest.param(f"python3.{minor}", marks=pytest.mark.slow) for minor in (12, 13, 14, 15)]


@pytest.mark.parametrize("python", ["this one", *NEWER])
def test_each_question_gets_the_right_answer(python):
    executable = sys.executable if python == "this one" else program(python)
    command = [executable, "-I", introspection_checks.__file__]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
    assert done.returncode == 0, done.stderr
    assert done.stdout.split() == [x for x in vars(introspection_checks) if x.startswith("check_")]
