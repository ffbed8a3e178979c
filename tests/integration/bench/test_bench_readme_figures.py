"""The script of `make figures`, at a tiny size and with one build in the place of both."""

import json
import sys

import pytest
from click.testing import CliRunner

from project import figures


def run(python, directory):
    options = ["--default", python, "--compiled", python, "--directory", str(directory)]
    return CliRunner().invoke(figures.main, [*options, "--runs", "1", "--scale", "0.01"])


@pytest.mark.timeout(900)
def test_tables_have_a_figure_of_every_run(tmp_path):
    result = run(sys.executable, tmp_path)
    assert result.exit_code == 0, result.output
    reports = [json.loads(line) for line in (tmp_path / "reports.jsonl").read_text().splitlines()]
    host, lags, callers, fleets = result.stdout.split("\n\n")
    assert f"Python {reports[0]['versions']['python']}" in host
    for row, report in zip(lags.splitlines()[2:], reports[:7], strict=True):
        assert f"| {report['fire_lag_ms']['p99']:,.1f} |" in row
    assert "through 1 killed" in lags
    assert "over 10,000 waiting jobs" in lags
    assert f"| one node | {reports[7]['jobs_per_s']:,} |" in callers
    assert f"| {reports[-1]['cpu_us_per_execution']['leader']:,.0f} |" in fleets


def test_a_failed_run_prints_no_table(tmp_path):
    result = run("false", tmp_path)
    assert (result.exit_code, result.stdout) == (1, "")
    assert "exited with 1" in result.stderr
