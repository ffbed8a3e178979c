"""`timeball bench limits` for two seconds. A slow host may change its figures, so none is exact."""

import json
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
def test_limits_benchmark_keeps_the_mock_api_below_its_rate():
    # With this margin, the whole run has one period of the limits.
    words = ["bench", "limits", "--seconds", "2", "--failovers", "0", "--margin-ms", "600000"]
    command = [Path(sys.executable).with_name("timeball"), *words]
    done = subprocess.run(command, capture_output=True, text=True, timeout=110)
    assert done.stdout, done.stderr
    report = json.loads(done.stdout)
    assert report["requests"] <= 500
    assert (report["refused"], done.returncode, len(report["violations"])) == (0, 1, 1)
