"""Benchmarks that judge speed exit with 1 exactly if a measurement exceeds its limit."""

import json

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from timeball.bench.growth import commands
from timeball.bench.growth.trial import Run
from timeball.bench.ratios import Ratio, report_ratios

SMALL = Run(10, 1.0, 1.0, 5.0, 0, 20, 0, "", due_together=True)


@pytest.mark.parametrize(
    ("large", "violations"),
    [
        ({"cpu_s": 15.0, "memory_mb": 15.0}, []),
        ({"cpu_s": 15.1}, ["queues: CPU time grew 15.1 times"]),
        ({"memory_mb": 15.1}, ["queues: memory grew 15.1 times"]),
        ({"elections": 2}, ["queues: 2 elections at 100"]),
        ({"failed_creates": 3, "last_failure": "503"}, ["queues: 3 creates failed at 100: 503"]),
        ({"due_together": False}, ["queues: 100 were not all created before they were due"]),
    ],
)
def test_growth_benchmark_fails_for_each_violation(monkeypatch, large, violations):
    async def measure(_dimension, count):
        return {10: SMALL, 100: replace(SMALL, count=100, **large)}[count]

    monkeypatch.setattr(commands, "measure", measure)
    result = CliRunner().invoke(commands.growth, "--dimension queues --count 100 --json")
    assert json.loads(result.stdout)["violations"] == violations
    assert result.exit_code == len(violations)


@pytest.mark.parametrize(("median_ms", "code"), [(15.0, 0), (15.1, 1)])
def test_ratio_benchmark_fails_if_the_median_ratio_exceeds_the_limit(median_ms, code, capsys):
    ratio = Ratio("chain", [1.0, median_ms, 99.0], [10.0] * 3, limit=1.5)
    with pytest.raises(SystemExit) as exited:
        report_ratios([ratio], as_json=False)
    assert (exited.value.code, capsys.readouterr().out.count("FAILED")) == (code, code)
