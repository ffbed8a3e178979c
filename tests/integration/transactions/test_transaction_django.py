"""`run.transaction` in a Django project."""

import os
import subprocess
import sys
from pathlib import Path

from support.building import ROOT


def test_django_commits_once_and_rolls_back_on_error(database, tmp_path):
    done = subprocess.run(
        [sys.executable, Path(__file__).with_name("project") / "transaction_django_checks.py"],
        cwd=tmp_path,
        env=os.environ | {"DATABASE": database, "PYTHONPATH": str(ROOT / "tests")},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert (done.returncode, done.stdout) == (0, "default 8\nlocal 8\n"), done.stderr
