"""`timeball bench workflow` and `schedule-apply` at a small size. Speed is not asserted."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

TIMEBALL = Path(sys.executable).with_name("timeball")


@pytest.mark.parametrize(
    ("words", "limits"),
    [("workflow --chain 5 --fan 20", [1.5, 1.5, 15]), ("schedule-apply --schedules 10", [15, 15])],
)
def test_a_benchmark_reports_its_ratios(words, limits):
    command = [TIMEBALL, "bench", *words.split(), "--rounds", "1", "--json"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=110)
    assert done.stdout, done.stderr
    ratios = json.loads(done.stdout)["ratios"]
    assert [one["limit"] for one in ratios] == limits
    for one in ratios:
        assert one["ratio"] == one["measured_ms"][0] / one["baseline_ms"][0] > 0
    assert done.returncode == any(one["ratio"] > one["limit"] for one in ratios)
