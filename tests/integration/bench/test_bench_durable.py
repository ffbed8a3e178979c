"""`timeball bench durable` at a small size. Speed is not asserted."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

TIMEBALL = Path(sys.executable).with_name("timeball")
pytestmark = pytest.mark.slow


def bench(words):
    command = [TIMEBALL, "bench", "durable", *words.split()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=110)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)


def test_runs_end_with_the_right_results_despite_faults():
    report = bench("--mode faults --count 12")
    assert [one["kind"] for one in report["faults"]] == ["kill_worker", "redeploy", "kill_leader"]
    assert (report["runs"], report["violations"]) == (12, [])


def test_each_message_to_a_task_that_ends_when_idle_is_processed_once_despite_faults():
    report = bench("--mode inboxes --count 200")
    assert (report["faults"], report["violations"]) == (["kill_worker", "kill_leader"], [])


def test_speed_is_measured():
    report = bench("--count 4")
    assert min(report["step_ms"], report["steps_per_s"], report["message_ms"]) > 0
    assert min(report["stream_items_per_s"], report["stream_ms"]) > 0
    assert report["early_sleeps"] == 0
