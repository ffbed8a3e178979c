"""What durable tasks read from Python's private state."""

import subprocess
import sys

from support import introspection_checks


def test_each_question_gets_the_right_answer():
    command = [sys.executable, "-I", introspection_checks.__file__]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
    assert done.returncode == 0, done.stderr
    assert done.stdout.split() == [x for x in vars(introspection_checks) if x.startswith("check_")]
