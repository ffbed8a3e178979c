"""The benchmarks that print ratios or times, small. Speed is not asserted."""

import json

import pytest
from click.testing import CliRunner

from timeball.bench.cli import bench
from timeball.bench.ratios import Ratio


@pytest.mark.parametrize(
    ("words", "limits"),
    [("workflow --chain 5 --fan 20", [1.5, 1.5, 15]), ("schedule-apply --schedules 10", [15, 15])],
)
def test_a_benchmark_reports_its_ratios(words, limits, monkeypatch):
    monkeypatch.setattr(Ratio, "holds", True)  # `test_bench_verdicts.py` has fixed times for that
    result = CliRunner().invoke(bench, f"{words} --rounds 1 --json")
    assert result.exit_code == 0, result.output
    ratios = json.loads(result.stdout)["ratios"]
    assert [one["limit"] for one in ratios] == limits
    for one in ratios:
        assert one["ratio"] == one["measured_ms"][0] / one["baseline_ms"][0] > 0


def test_the_round_trip_has_the_time_of_each_stage():
    result = CliRunner().invoke(bench, "round-trip --jobs 1")
    assert result.exit_code == 0, result.output
    times = json.loads(result.stdout)
    stages = sum(times[f"{stage}_ms"] for stage in ("enqueue", "delivery", "report"))
    assert times["result_ms"] == pytest.approx(stages, abs=0.03)
    assert times["child_ms"] > 0


def test_callers_enqueue_jobs_that_all_run():
    result = CliRunner().invoke(bench, "callers --callers 2 --seconds 0.5")
    assert result.exit_code == 0, result.output
    figures = json.loads(result.stdout)
    assert figures["jobs"] >= 2
    assert figures["jobs_per_s"] <= figures["jobs"] / 0.5
    assert min(figures["enqueue_ms"], figures["nodes_cpu_us"]) > 0
