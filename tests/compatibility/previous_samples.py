"""Runs the samples of the previous release's README and guides against today's code.

Today's tests of the manual run in a copy of the checkout that has that release's pages and
examples. It needs the git history. Arguments go to pytest.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from compatibility.digests.processes import PREVIOUS, TESTS, copy_from_git

MANUAL = ("README.md", "docs", "examples")
TESTS_OF_SAMPLES = (
    "project/test_samples.py",
    "integration/apps/test_client_and_worker_guides.py",
    "integration/apps/test_django_example.py",
    "integration/apps/test_readme_cluster.py",
    "integration/apps/test_tutorial.py",
    "integration/apps/test_web_guide.py",
    "integration/client/test_schedules_guide.py",
    "integration/directory/test_readme.py",
    "unit/client/agents/test_agents_guide.py",
    "unit/client/durable/test_durable_guides.py",
    "unit/client/fencing/test_fencing_guide.py",
    "unit/client/tasks/test_apscheduler_and_huey.py",
    "unit/client/tasks/test_celery_guide.py",
    "unit/client/tasks/test_encrypted_values.py",
    "unit/client/tasks/test_limit_and_schedule_guides.py",
)
OF_NEW_PAGES = "test_backfill_of_the_pipeline"
"""Matches the tests of pages that the previous release does not have."""
_CONSOLE = '"django.core.mail.backends.console.EmailBackend"'
STEPS: list[tuple[str, str, str]] = [
    # Django has deprecated this setting of its own, and the tests make such a warning an error.
    (name, f"EMAIL_BACKEND = {_CONSOLE}", f'MAILERS = {{"default": {{"BACKEND": {_CONSOLE}}}}}')
    for name in ("docs/guides/django.md", "examples/django/mysite/settings.py")
]
"""Edits as (file, old text, new text). Only the upgrade page or another library may ask for one."""


def main():
    with TemporaryDirectory(prefix="timeball-samples-") as directory:
        root = Path(directory)
        copy_from_git(PREVIOUS, root, *MANUAL)
        # A copy, because the tests find the manual from their own resolved paths.
        shutil.copytree(TESTS, root / "tests", ignore=shutil.ignore_patterns("__pycache__"))
        for path in TESTS.parent.iterdir():
            if not (root / path.name).exists():
                (root / path.name).symlink_to(path)
        for name, old, new in STEPS:
            text = (root / name).read_text("utf-8")
            assert old in text, f"{name} of {PREVIOUS} does not have {old!r}"
            (root / name).write_text(text.replace(old, new), "utf-8")
        files = [f"tests/{name}" for name in TESTS_OF_SAMPLES]
        command = [sys.executable, "-m", "pytest", *files, "-k", f"not {OF_NEW_PAGES}"]
        command += sys.argv[1:]
        environment = os.environ | {"PYTHONPATH": str(root / "tests")}
        return subprocess.run(command, cwd=root, env=environment, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
