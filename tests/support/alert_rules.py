"""Evaluates the shipped alert rules with promtool."""

import json
import subprocess
from pathlib import Path

from support.programs import program

RULES = Path(__file__).resolve().parents[2] / "configs" / "alerts.yml"


def promtool_test(directory, series, expectations):
    tests = [{"interval": "1m", "input_series": series, "promql_expr_test": expectations}]
    path = directory / "test.json"
    path.write_text(json.dumps({"rule_files": [str(RULES)], "tests": tests}))
    command = [program("promtool"), "test", "rules", path]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
