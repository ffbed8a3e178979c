"""The demo, run as its users run it: a process that must prove every promise."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

COMMAND = [str(Path(sys.executable).parent / "timeball"), "demo", "--json", "--keep"]
LIMIT_S = 110
ON_ANY_HOST = f"""
from timeball.bench import cli
from timeball.bench.demo import run
from timeball.client.cli import main

cli.LIMIT_S, run.FAILOVER_LIMIT_MS = {LIMIT_S - 10}, {LIMIT_S}_000
main()
"""
"""The command without its limits on time. `test_raft_cluster.py` times a failover."""

ALWAYS_ZERO = (
    "lost",
    "early",
    "double_accepted",
    "stale_accepted",
    "missed_occurrences",
    "duplicate_occurrences",
    "duplicate_jobs",
    "tokens",
    "undelivered",
    "replicas",
)


@pytest.mark.timeout(LIMIT_S + 30)
def test_demo_passes_all_its_checks_and_runs_every_planned_event(tmp_path: Path) -> None:
    command = [sys.executable, "-c", ON_ANY_HOST, *COMMAND[1:], str(tmp_path / "kept")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S)
    assert done.returncode == 0, done.stderr + done.stdout
    report = json.loads(done.stdout)
    assert {name: report[name] for name in ALWAYS_ZERO} == dict.fromkeys(ALWAYS_ZERO, 0)
    assert all(report["examined"][name] > 0 for name in ALWAYS_ZERO)
    assert all(report["planned"].values())
    assert len(report["planned"]) >= 10
    assert report["planned"]["workflow_survived"]
    assert report["planned"]["durable_task_resumed"]
    assert report["executions"] >= 500
    for name in ("stale_refused", "redelivered", "failovers", "retries", "replayed", "cancelled"):
        assert report[name] >= 1, name
    assert report["duplicates_suppressed"] >= 1
    assert report["digests_agree"] is True
    assert report["failover_gap_ms"] > 0
    lag = report["fire_lag_ms"]
    assert 0 <= lag["p50"] <= lag["p99"] <= lag["max"]
    assert report["versions"]["timeball"]
    assert not _processes_naming(str(tmp_path))


@pytest.mark.timeout(60)
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_an_interrupted_demo_leaves_no_process_behind(
    tmp_path: Path, number: signal.Signals
) -> None:
    directory = tmp_path / "kept"
    with subprocess.Popen([*COMMAND, str(directory)], stderr=subprocess.PIPE, text=True) as demo:
        assert demo.stderr is not None
        for line in demo.stderr:
            if "Submitting" in line:
                break
        assert _processes_naming(str(directory))
        demo.send_signal(number)
        assert demo.wait(timeout=30) == 130
    assert not _processes_naming(str(directory))


def test_demo_rejects_a_non_empty_directory_and_leaves_it_unchanged(tmp_path: Path) -> None:
    (tmp_path / "precious").touch()
    done = subprocess.run([*COMMAND, str(tmp_path)], capture_output=True, text=True, timeout=30)
    assert done.returncode == 2
    assert "is not empty" in done.stderr
    assert [path.name for path in tmp_path.iterdir()] == ["precious"]


def _processes_naming(directory: str) -> list[int]:
    """The processes, other than this one, with the directory in their command line."""
    found = []
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit() or int(entry.name) == os.getpid():
            continue
        try:
            command = (entry / "cmdline").read_bytes()
        except OSError:  # it has ended in the meantime
            continue
        if directory.encode() in command:
            found.append(int(entry.name))
    return found
