"""A load benchmark starts its report with a verdict, which gives the measured causes of a miss."""

import json
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from timeball.bench.harness.compiler import compiler_problem
from timeball.bench.harness.machine import describe
from timeball.bench.harness.probes import JOURNAL_SYNC
from timeball.bench.load import commands, peak, scenarios
from timeball.bench.load.results import MUST_BE_ZERO
from timeball.bench.load.verdict import judge
from timeball.client.messages import NodeProblem
from timeball.cluster.health.bottlenecks import CpuTime

FULL = "the core is interpreted and no CPU was left (2.0 of 2 cores were busy)"
MISSED = "10,000 jobs a second (5,000 a second delivered, 5,000 refused, p99 9 ms)"
MACHINE = describe({"loop_ns": 30, "fdatasync_ms": {"p50": 1}, "load_before": 0})["machine"]


@pytest.fixture(autouse=True)
def two_cores_without_a_compiler(monkeypatch):
    monkeypatch.setattr("os.cpu_count", lambda: 2)
    monkeypatch.setenv("CC", "no-such-cc")


def syncs(fast, stalled, sum_s):
    parts = {"bucket{0.25}": fast, "bucket{+Inf}": fast + stalled, "sum": sum_s}
    return {"a": {f"{JOURNAL_SYNC}_{part}": value for part, value in parts.items()}}


def run(rate=10_000, capacity=5_000, cores=(1, 1), loop=(0.1, 0), core="interpreted", **other):
    """Return the figures and observations of one second on a cluster that refuses the excess."""
    delivered = int(min(rate, capacity))
    figures = {
        **dict.fromkeys((*MUST_BE_ZERO, "unanswered"), 0),
        **{"client": "raw", "seconds": 1, "rate_requested": rate, "rate_achieved": delivered},
        **{"executions": delivered, "refused": int(rate) - delivered},
        "fire_lag_ms": {"p50": 2, "p99": 9, "p999": 11, "max": 12},
        "loop_stall_ms": {"max": other.pop("stall_ms", None), "node": "a"},
        "cores_used": {"all": cores[0], "run": cores[1], "stolen": 0},
        "versions": {"core": core, "python": "3"},
        "machine": MACHINE,
    }
    observed = {
        **{"plan": SimpleNamespace(rate=rate, total=int(rate)), "start_ms": 0},
        **{"window_ms": (0, 1_000), "kills": [], "terms": 0, "overloads": []},
        **{"workers": [], "submitters": []},
        "began": SimpleNamespace(nodes=other.pop("nodes", "a"), loops={"node a": CpuTime(0, 0)}),
        "ended": SimpleNamespace(loops={"node a": CpuTime(*loop)}),
        **{"metrics_before": syncs(0, 1, 5.0), "metrics_after": syncs(100, 1, 5.1)},
    }
    return figures, SimpleNamespace(**observed | other)


@pytest.mark.parametrize(
    ("facts", "why"),
    [
        ({"cores": (2, 2)}, f"because {FULL}"),
        ({"cores": (2, 1.2)}, "(2.0 of 2 cores were busy, 0.8 with other programs)"),
        ({"loop": (0.9, 0), "core": "compiled"}, "because no CPU was left (node a can use one"),
        ({"loop": (0.3, 0.5)}, "no CPU was left (node a waited for one 50% of the time)"),
        ({"metrics_after": syncs(20, 1, 5.8)}, "because the disk was slow (a sync took 40 ms"),
        ({"metrics_after": syncs(99, 2, 5.4)}, "the disk stalled (a sync took at least 250 ms)"),
        ({"cores": (2, 0.2), "nodes": ""}, f"because {FULL}"),
        ({"terms": 1}, "because the leader changed"),
        (
            {"workers": [SimpleNamespace(handshakes_ms=(3, 400, 2_000))]},
            "because TLS handshakes were slow (2 took up to 2,000 ms)",
        ),
        ({"stall_ms": 700}, "because node a stalled for 700 ms"),
        ({"nodes": "", "overloads": [NodeProblem("b", "overload", "warning", "x")]}, 'reports "x"'),
        ({"nodes": ""}, "the nodes' CPU time is not measured with --urls"),
        ({}, "although no shortage of CPU time and no slow disk was measured"),
    ],
)
def test_missed_rate_is_explained_by_what_was_measured(facts, why):
    verdict = judge(*run(**facts)).verdict
    assert verdict.startswith(f"Missed {MISSED}, ")
    assert why in verdict


@pytest.mark.parametrize(
    ("changes", "missed"),
    [
        ({"rate_achieved": 980}, False),
        ({"rate_achieved": 980, "fire_lag_ms": {"p99": 101}}, True),
        ({"executions": 980}, True),
        ({"unanswered": 1}, True),
    ],
)
def test_rate_is_missed_only_if_jobs_were_late_or_missing(changes, missed):
    figures, observed = run(1_000)
    assert judge(figures | changes, observed).missed == missed


@pytest.fixture
def bench(monkeypatch):
    def invoke(arguments, capacity=5_000, first=None):
        changes = [first or {}]

        async def fire_lag(_directory, options, _show):
            figures, observed = run(options.rate, capacity, cores=(2, 2))
            return figures | (changes.pop() if changes else {}), observed

        for module in (peak, scenarios):
            monkeypatch.setattr(module, "fire_lag", fire_lag)
        return CliRunner().invoke(commands.bench, arguments, catch_exceptions=False)

    return invoke


@pytest.mark.parametrize(
    ("arguments", "start"),
    [
        ("fire-lag --rate 10000", f"Missed {MISSED}"),
        ("peak", f"Missed even the first rate, {MISSED}"),
        ("peak --from 5000", "Held 5,000 jobs a second with a p99 fire lag of 9.0 ms, but missed"),
        (
            "headline",
            f"Held 4,500 jobs a second with a p99 fire lag of 9.0 ms, but missed {MISSED}",
        ),
    ],
)
def test_report_starts_with_the_verdict_and_says_that_there_is_no_compiler(bench, arguments, start):
    result = bench(arguments)
    verdict, advice, *_ = result.stdout.splitlines()
    assert verdict.startswith(start)
    assert verdict.endswith(f"because {FULL}.")
    assert "there is no C compiler" in advice
    assert result.exit_code == 0


def test_json_has_only_the_figures_and_the_verdict_goes_to_stderr(bench):
    result = bench("fire-lag --rate 10000 --json -")
    assert json.loads(result.stdout) == run(cores=(2, 2))[0]
    assert f"Missed {MISSED}" in result.stderr


def test_headline_holds_a_rate_only_with_a_low_lag(bench):
    held = "Held 10,000 jobs a second with a p99 fire lag of 9.0 ms.\n"
    assert bench("headline", 10_000).stdout.startswith(held)
    assert bench("headline", 10_000, {"fire_lag_ms": {"p99": 101}}).stdout.startswith("Held 9,000")


def test_headline_gives_up_if_no_rate_is_held(bench):
    result = bench("headline --json -", capacity=0)
    assert "Held no rate down to" in result.stderr
    assert json.loads(result.stdout)["rate_held"] is None


def test_job_that_is_lost_at_a_missed_rate_fails_the_headline(bench):
    result = bench("headline", first={"lost": 2})
    assert (result.stdout.splitlines()[0], result.exit_code) == ("Broke a guarantee: 2 lost.", 1)


def test_missing_headers_and_a_failing_compiler_are_told_apart(monkeypatch, tmp_path):
    monkeypatch.setattr("sysconfig.get_path", lambda _: str(tmp_path))
    monkeypatch.setenv("CC", "false -pthread")
    assert "Python's headers are not in" in compiler_problem()
    (tmp_path / "Python.h").touch()
    assert "no working C compiler" in compiler_problem()
    monkeypatch.setenv("CC", "true")
    assert compiler_problem() is None
