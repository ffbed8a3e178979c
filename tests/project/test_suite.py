"""One of the three test commands runs each test, and stalls reach the right processes."""

import os
import re
import subprocess
import sys
from functools import cache
from itertools import product

import pytest

from mutants.table import MUTANTS
from project.release_check import PARTS
from support.selection import (
    NEEDS_LINUX,
    NEEDS_UNIX,
    PHASES,
    TESTS,
    TIERS,
    group_of,
    groups_in,
    selected,
    tier_of,
)

ROOT = TESTS.parent
STALLED = """
import os, signal, subprocess, sys, time

if sys.argv[1:]:  # an orphan in a session of its own, which waits until it is stalled
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCONT])
    sys.exit(os.fork() == 0 and not signal.sigtimedwait([signal.SIGCONT], 60) and "not stalled")
frozen = subprocess.Popen(["sleep", "100"])
frozen.send_signal(signal.SIGSTOP)
orphan = [sys.executable, __file__, "orphan"]
print(subprocess.run(orphan, capture_output=True, start_new_session=True).stderr)
print(open(f"/proc/{frozen.pid}/stat").read().split()[2])
frozen.kill()
sys.exit(7)
"""


def recipes(*targets):
    """Return the commands that make would run."""
    command = ["make", "--dry-run", *targets]
    variables = {"PATH": os.environ["PATH"]}  # without the options of the make that runs this test
    done = subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


def covered_by(commands):
    """Return the pairs of tier and phase that these commands run without a list of paths."""
    covered = set()
    for arguments in re.findall(r"\.venv/bin/python -m pytest ([^;\n]*)", commands):
        if "tests/" not in arguments:
            options = dict(re.findall(r"--(tier|above|phase) (\w+)", arguments))
            covered |= set(product(*selected(**options)))
    return covered


@cache
def names_of_tests():
    return [
        f"{path.relative_to(TESTS).as_posix()}::{test}"
        for path in TESTS.rglob("test_*.py")
        for test in re.findall(r"(?m)^(?:async def |def |class |)([Tt]est\w+)", path.read_text())
    ]


def test_every_test_is_run_by_the_command_of_its_tier():
    script = (ROOT / ".ci/run").read_text()
    targets = " ".join(re.findall(r"(?m)^make (?:--\S+ )*(.*)", script)).split()
    assert targets[:2] == ["lint", "test"]
    ci, release = recipes(*targets), recipes(*PARTS)
    assert "node --test tests/ui/*.test.js" in ci
    assert ".ci/run" in release.splitlines()
    covered = {"quick": recipes("test"), "ci": ci, "release": ci + release}
    covered = {tier: covered_by(commands) for tier, commands in covered.items()}
    assert [
        name
        for name in names_of_tests()
        for tier in {tier_of(name, is_slow=False), tier_of(name, is_slow=True)}
        if (tier, group_of(name, PHASES)) not in covered[tier]
    ] == []


def test_the_release_check_begins_with_real_processes_on_the_interpreted_core():
    commands = recipes(PARTS[0], "TIMEBALL_COMPILE=1")
    assert covered_by(commands) == {("release", "realtime")}
    assert recipes("core-0") in commands


def test_make_test_runs_every_tier_of_what_it_is_given():
    [arguments] = re.findall(r"-m pytest (.*)", recipes("test", "TESTS=tests/raft"))
    assert "tests/raft" in arguments
    assert "--tier" not in arguments


def extras_installed_by(*targets):
    """Return the extras that make would install into an environment that is out of date."""
    commands = recipes("--always-make", *targets)
    return set(re.findall(r"--editable '\.\[(\w+)\]'", commands))


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux: only there is `dev` installed")
@pytest.mark.parametrize(
    ("tests", "extras"),
    [
        ("tests/unit/wheel", {"test"}),
        ("-x -k client tests/unit/wheel/test_wheel.py::test_one", {"test"}),
        ("tests/raft --tier quick", {"test"}),
        ("tests/unit/wheel tests/unit/client/agents", {"test", "dev"}),
        ("tests/raft/members/test_raft_changes_real.py", {"test", "dev"}),  # is marked `slow`
        ("-k wheel", {"test", "dev"}),
    ],
)
def test_make_test_installs_the_extra_dev_only_beyond_the_quick_tests(tests, extras):
    assert extras_installed_by("test", f"TESTS={tests}") == extras


def test_make_format_needs_neither_the_extra_dev_nor_npm():
    assert extras_installed_by("format") == {"test"}
    assert "npm" not in recipes("--always-make", "format")


@pytest.mark.parametrize(
    "table", [TIERS, PHASES, NEEDS_LINUX, NEEDS_UNIX], ids=["tiers", "phases", "Linux", "Unix"]
)
def test_every_prefix_selects_tests(table):
    names = names_of_tests()
    prefixes = [prefix for prefixes in table.values() for prefix in prefixes]
    assert len(prefixes) == len(set(prefixes))
    assert [each for each in prefixes if not any(name.startswith(each) for name in names)] == []


def test_the_file_of_every_selected_test_is_imported():
    assert [
        name
        for name in names_of_tests()
        for table in (TIERS, PHASES)
        if group_of(name, table) not in groups_in(name.split("::")[0], table)
    ] == []


def test_ci_runs_a_test_of_every_mutant():
    names = {mutant.name: mutant.node_ids(ROOT) for mutant in MUTANTS}
    assert [
        mutant
        for mutant, tests in names.items()
        if {group_of(test.removeprefix("tests/"), TIERS) for test in tests} == {"release"}
    ] == []


def test_stalls_reach_orphans_in_other_sessions_and_leave_stopped_processes_stopped(tmp_path):
    (program := tmp_path / "stalled.py").write_text(STALLED)
    command = [sys.executable, TESTS / "project/with_stalls.py", "--every", "0.3"]
    done = subprocess.run([*command, sys.executable, program], capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (7, "b''\nT\n"), done.stderr
