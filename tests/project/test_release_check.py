"""The release check goes on where it stopped, in a repository whose parts only log their names."""

import subprocess
import sys

import pytest

from project import release_check
from project.release_check import PARTS

RECIPE = """
\t@echo $@ >> build/ran
\t@[ $@ != "$$KILLED" ] || kill -9 $$CHECK_PID
\t@[ $@ != "$$FAILING" ]
\t@[ $@ != "$$UNABLE" ] || "$$PYTHON" -c "$$CANNOT_RUN"
"""


@pytest.fixture
def checkout(tmp_path):
    root = tmp_path / "with a space"
    (root / "build").mkdir(parents=True)
    (root / ".gitignore").write_text("build\n")
    (root / "Makefile").write_text(f"{' '.join(PARTS)}:{RECIPE}")
    subprocess.run(["git", "init", "--quiet"], cwd=root, check=True)
    commit(root)
    return root


def commit(root):
    git = "git -c user.name=test -c user.email=test@example.com -c commit.gpgsign=false"
    script = f"git add . && {git} commit --quiet --allow-empty --message change"
    subprocess.run(["sh", "-c", script], cwd=root, check=True)


def check(root, variable="", options=""):
    """Return the exit code, the parts that ran, and each part's row."""
    (root / "build/ran").write_text("")
    script = f'export CHECK_PID=$$ {variable}; exec "$@" {options}'
    command = ["sh", "-c", script, "-", sys.executable, release_check.__file__]
    done = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    rows = {line.split()[0]: line.split()[1:] for line in done.stdout.splitlines() if line}
    return done.returncode, tuple((root / "build/ran").read_text().split()), rows


def test_killed_release_check_goes_on_with_the_part_that_was_running(checkout):
    assert check(checkout, f"KILLED={PARTS[3]}")[:2] == (-9, PARTS[:4])
    code, ran, rows = check(checkout)
    assert (code, ran, {rows[part][0] for part in PARTS}) == (0, PARTS[3:], {"passed"})


def test_passes_from_before_a_fix_count_only_on_request(checkout):
    code, ran, rows = check(checkout, "FAILING=cost")
    assert (code, ran, rows["cost"][0]) == (1, PARTS, "FAILED")
    commit(checkout)
    code, ran, rows = check(checkout, options="--since HEAD~")
    assert (code, ran) == (0, ("cost",))
    assert rows["cost"][1] != rows["chaos"][1]
    assert set(check(checkout)[1]) == set(PARTS) - {"cost"}


def test_pass_with_uncommitted_changes_is_not_recorded(checkout):
    (checkout / "new.py").touch()
    assert check(checkout)[:2] == check(checkout)[:2] == (0, PARTS)


def test_part_that_the_machine_cannot_run_is_explained_and_has_not_passed(checkout, monkeypatch):
    monkeypatch.setenv("PYTHON", sys.executable)
    monkeypatch.setenv("CANNOT_RUN", "from project.release_check import *; cannot_run('no root')")
    code, ran, rows = check(checkout, "UNABLE=test-hosts")
    assert (code, ran, rows["test-hosts"][0]) == (1, PARTS, "UNABLE")
    assert " ".join(rows["This"]).endswith("test-hosts, so the check has not passed: no root")
    assert check(checkout)[:2] == (0, ("test-hosts",))
