"""CI runs every phase of the suite once, and stalls reach the right processes."""

import re
import subprocess
import sys
from pathlib import Path

from support.phases import PHASES, phase_of, phases_in

TESTS = Path(__file__).resolve().parents[1]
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


def test_every_phase_has_a_make_target_that_ci_reaches():
    makefile, script = ((TESTS.parent / name).read_text() for name in ("Makefile", ".ci/run"))
    recipes = dict(re.findall(r"(?m)^([\w-]+):.*\n((?:\t.*\n)*)", makefile))
    targets = re.search(r"(?m)^make --keep-going (.*)", script)[1].split()
    for target in targets:  # the list grows
        for line in re.findall(r"\$\(MAKE\) (.*)", recipes[target]):
            targets += [word for word in line.split() if word in recipes]
    for phase in PHASES:
        assert targets.count(f"test-{phase}") == 1
        assert f"--phase {phase}" in recipes[f"test-{phase}"]


def test_every_prefix_of_a_phase_selects_tests_and_every_test_is_collected_in_its_phase():
    names = [
        f"{path.relative_to(TESTS).as_posix()}::{test}"
        for path in TESTS.rglob("test_*.py")
        for test in re.findall(r"(?:def|class|\n) ?([Tt]est\w+)", path.read_text())
    ]
    unused = [
        prefix
        for phase, prefixes in PHASES.items()
        for prefix in prefixes
        if not any(name.startswith(prefix) and phase_of(name) == phase for name in names)
    ]
    assert unused == []
    assert [name for name in names if phase_of(name) not in phases_in(name.split("::")[0])] == []


def test_stalls_reach_orphans_in_other_sessions_and_leave_stopped_processes_stopped(tmp_path):
    (program := tmp_path / "stalled.py").write_text(STALLED)
    command = [sys.executable, TESTS / "project/with_stalls.py", "--every", "0.3"]
    done = subprocess.run([*command, sys.executable, program], capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (7, "b''\nT\n"), done.stderr
