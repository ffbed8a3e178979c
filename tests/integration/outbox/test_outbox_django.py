"""The outbox in a real Django project."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.api_keys import DEVELOPER, WORKER
from support.building import python_with_django_6

PROJECT = Path(__file__).with_name("project")


@pytest.mark.timeout(300)
@pytest.mark.parametrize("version", [5, 6])
def test_django_project_enqueues_through_its_outboxes(version, shared_cluster, database, tmp_path):
    python, path = sys.executable, []
    if version == 6:
        python, path = python_with_django_6(tmp_path, with_server=True)
    variables = {
        "PYTHONPATH": os.pathsep.join(map(str, [PROJECT, *path])),
        "DJANGO_SETTINGS_MODULE": "outbox_settings",
        "DATABASE": database,
        "QUEUE": f"django-outbox-{version}",
        "WORKER_KEY": WORKER.secret,
        **DEVELOPER.variables(shared_cluster.urls),
    }
    done = subprocess.run(
        [python, PROJECT / "outbox_checks.py"],
        cwd=tmp_path,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "Ran 3 tests" in done.stderr
