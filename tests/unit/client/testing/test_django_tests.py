"""The test clusters inside the transaction of Django's `TestCase`."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
def test_tasks_see_the_rows_of_a_django_test(tmp_path):
    cases = Path(__file__).with_name("django_cases.py")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        done = subprocess.run(
            [sys.executable, "-Werror", cases, tmp_path / "db"],
            env={**os.environ, "TIMEBALL_URLS": url},
            capture_output=True,
            text=True,
            timeout=100,
            check=False,
        )
        assert done.stderr.endswith("\nOK\n"), done.stderr
        listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            listener.accept()
