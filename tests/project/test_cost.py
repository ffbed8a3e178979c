"""`make cost` still runs."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path


def test_leader_cost_script_reports_a_cost_for_each_load() -> None:
    program = [
        sys.executable,
        str(Path(__file__).with_name("leader_cost.py")),
        "--executions",
        "2000",
    ]
    output = subprocess.run(program, capture_output=True, text=True, check=True).stdout
    found = re.findall(r"^(\w+): ([\d.]+) µs an execution", output, re.MULTILINE)
    assert [load for load, _ in found] == ["batched", "limited", "steady", "single"]
    assert all(float(cost) > 0 for _, cost in found)
