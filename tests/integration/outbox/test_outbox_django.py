"""The outbox in a real Django project."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.api_keys import DEVELOPER, WORKER

PROJECT = Path(__file__).with_name("project")


@pytest.mark.timeout(300)
def test_django_project_enqueues_through_its_outboxes(shared_cluster, database, tmp_path):
    variables = {
        "PYTHONPATH": str(PROJECT),
        "DJANGO_SETTINGS_MODULE": "outbox_settings",
        "DATABASE": database,
        "QUEUE": "django-outbox",
        "WORKER_KEY": WORKER.secret,
        **DEVELOPER.variables(shared_cluster.urls),
    }
    done = subprocess.run(
        [sys.executable, PROJECT / "outbox_checks.py"],
        cwd=tmp_path,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "Ran 4 tests" in done.stderr
