"""Whole clusters under random faults: every seed must pass, and give one trace only.

More of them: `make simulate SEEDS=1000`. To replay one, see docs/internals/testing.md.
"""

import functools
import os
import re
import shutil
import subprocess
import sys
from importlib.machinery import EXTENSION_SUFFIXES
from itertools import permutations
from pathlib import Path

import pytest

from support.sim.command import main
from support.sim.faults import LEAP, UPGRADE
from support.sim.host import simulated_host
from support.sim.limits import DEFAULTS
from support.sim.loop import SimLoop
from support.sim.plans import FEATURES, draw_features, plan
from support.sim.run import simulate
from support.sim.shrink import shrink
from timeball.client.handlers.outcomes import backtrace_of
from timeball.cluster.monitoring import build_info
from timeball.cluster.state import store

ROOT = Path(__file__).parents[2]
RUN = Path(__file__).with_name("simulate.py")
WITH_ALL = next(seed for seed in range(100) if draw_features(seed) == {*FEATURES})


@functools.cache
def simulated(seed):
    return simulate(plan(seed))


def check_ten_seeds(first: int, tmp_path: Path, capfd: pytest.CaptureFixture[str]):
    """Together they must reach the cases that are counted here."""
    arguments = ["--first", str(first), "--seeds", "10", "--jobs", "1", "--traces", str(tmp_path)]
    code = main(arguments)
    assert code == 0, capfd.readouterr().out
    output = capfd.readouterr().out
    assert output.endswith("seeds: 10 violations: 0\n")
    assert re.search(r"^durable: .*\b[1-9]\d* checkpoints", output, re.MULTILINE), output
    assert re.search(r"^members: .* promotions, .* removals", output, re.MULTILINE), output
    assert re.search(r"^history: .* reads of removed .* search results", output, re.MULTILINE), (
        output
    )


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")  # xdist has a thread
@pytest.mark.timeout(300)
def test_simulation_seeds_violate_no_guarantee(tmp_path, capfd):
    check_ten_seeds(10, tmp_path, capfd)


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
@pytest.mark.timeout(300)
def test_further_seeds_violate_no_guarantee(tmp_path, capfd):
    check_ten_seeds(30, tmp_path, capfd)


def test_any_feature_runs_with_and_without_any_other_and_some_runs_have_all():
    drawn = [draw_features(seed) for seed in range(100)]
    assert drawn.count({*FEATURES}) >= 5
    for one, other in permutations(FEATURES, 2):
        assert any(one in features and other not in features for features in drawn), (one, other)


def test_limits_are_drawn_down_to_their_smallest_legal_values():
    drawn = [plan(seed).limits for seed in range(200)]
    assert DEFAULTS in drawn
    smallest = {
        **dict.fromkeys(("keep_finished", "keep_finished_ms", "keep_finished_bytes"), 0),
        **dict.fromkeys(("keep_dead", "keep_dead_bytes", "archive_keep_runs"), 0),
        **dict.fromkeys(("max_pending", "max_state_bytes", "queue_share_pct"), 1),
        **{"archive_keep_ms": 1_000, "archive_max_bytes": 2**20, "archive_buffer_bytes": 1},
    }
    for name, value in smallest.items():
        assert any(getattr(limits, name) == value for limits in drawn), name
    quotas = [quota for limits in drawn for quota in limits.quotas.values()]
    assert 1 in {one.max_bytes for one in quotas} & {one.max_pending for one in quotas}


def test_same_seed_gives_the_same_trace_within_one_process():
    assert simulated(3).trace == simulate(plan(3)).trace
    assert simulated(3).trace_hash != simulated(7).trace_hash


def test_simulation_runs_include_jobs_with_options_and_jobs_that_expire():
    runs = (simulate(plan(seed, (), ["jobs"], DEFAULTS)) for seed in range(6))
    assert any(run.demands > 20 and run.expired > 5 for run in runs)


def test_simulation_runs_include_workflow_retries_added_steps_and_stale_follow_ups():
    missing = {"steps", "retries", "added steps", "follow-ups", "stale follow-ups"}
    missing.add("scheduled runs")
    for seed in range(10):
        run = simulate(plan(seed, ["kill"], ["workflows", "scheduled_workflow"], DEFAULTS))
        missing -= {kind for kind, count in run.workflows.items() if count}
        if not missing:
            break
    assert not missing


def test_simulation_runs_include_every_durable_operation():
    missing = {
        *("checkpoints", "repeated writes", "stale writes", "sleeps", "snoozes", "ended sleeps"),
        *("messages received", "retried messages", "timeouts", "races with a timeout"),
        *("children", "failed calls", "cancelled children", "restarts", "waits inspected"),
        *("replays", "replays from a checkpoint", "time repairs"),
        *("clean-ups", "held keys", "renewals", "annotations"),
    }
    for seed in range(20):
        run = simulate(plan(seed, [LEAP, UPGRADE], ["durable"], DEFAULTS))
        assert run.violations == []
        missing -= {kind for kind, count in run.durable.items() if count}
        if not missing:
            break
    assert not missing


def test_simulation_runs_include_queue_limits_across_leader_changes():
    runs = (simulate(plan(seed, (), ["jobs", "queue_limits"], DEFAULTS)) for seed in range(10))
    assert any(run.limited > 100 and run.leaderships > 1 and not run.violations for run in runs)


def test_writes_whose_responses_are_lost_take_effect_once():
    run = simulate(plan(1, ["lose_responses", "kill", "throttle"], ["administrator"], DEFAULTS))
    assert run.violations == []
    assert run.repeated > 5
    assert run.leaderships > 1


def test_same_seed_gives_the_same_trace_in_any_checkout(tmp_path: Path, monkeypatch):
    """This process may have the compiled core. The other has sources under a longer path."""
    checkout = tmp_path / ("elsewhere" * 8)
    for package in ("support", "mutants"):
        shutil.copytree(ROOT / "tests" / package, checkout / package)
    shutil.copytree(ROOT / "client/toplevel", checkout / "timeball")
    compiled = shutil.ignore_patterns(*(f"*{suffix}" for suffix in EXTENSION_SUFFIXES))
    for layer in ("client", "wheel", "cluster", "bench"):
        shutil.copytree(ROOT / layer, checkout / "timeball" / layer, ignore=compiled)
    subprocess.run(
        [sys.executable, "-P", RUN, "--seed", str(WITH_ALL), "--traces", tmp_path],
        env={**os.environ, "PYTHONPATH": str(checkout), "PYTHONHASHSEED": "random"},
        cwd=checkout,
        capture_output=True,
        check=True,
    )
    there = (tmp_path / f"seed-{WITH_ALL}.trace").read_text()
    monkeypatch.setattr(os, "getpid", lambda: 123_456_789)  # longer than any real one
    assert there.splitlines() == simulate(plan(WITH_ALL)).trace.splitlines()


def test_name_of_the_core_and_paths_in_tracebacks_do_not_reach_a_run(monkeypatch):
    def seen(core_file, directory):
        monkeypatch.setattr(store, "__file__", core_file)
        with simulated_host(SimLoop(), 0):
            with pytest.raises(ZeroDivisionError) as raised:
                eval(compile("1 / 0", f"{directory}/tasks.py", "eval"))
            return build_info.core(), backtrace_of(raised.value)

    assert seen("store.py", "/short") == seen("store.so", "/a/much/longer/path")


def test_failing_seed_can_be_replayed_and_shrunk(tmp_path: Path):
    def run(*arguments: str) -> str:
        broken = ("--unsafe", "followers-differ", "--traces", str(tmp_path))
        result = subprocess.run(
            [sys.executable, RUN, *arguments, *broken], capture_output=True, text=True, check=False
        )
        assert result.returncode == 1, result.stderr
        return result.stdout

    plans = (plan(seed, (), ["jobs"], DEFAULTS) for seed in range(100))
    short = next(one for one in plans if one.length_ms == 20_000 and 0 < len(one.faults) < 8)
    kept = tmp_path / f"seed-{short.seed}-followers-differ.plan.json"
    assert f"--plan {kept} --shrink" in run(
        "--seed", str(short.seed), "--features", "jobs", "--default-limits"
    )
    result = run("--plan", str(kept), "--shrink")
    assert f"shortened from {len(short.faults)} faults to " in result
    assert "VIOLATION" in kept.with_name(f"seed-{short.seed}-followers-differ.trace").read_text()


def test_shrinking_removes_faults_that_the_failure_does_not_need():
    tried: list[list[int]] = []

    def fails(items: list[int]) -> bool:
        tried.append(items)
        return {3, 17} <= set(items)

    assert shrink(range(40), fails) == [3, 17]
    assert len(tried) < 60
    assert shrink(range(40), lambda _: True) == []
