"""The client library's own `Worker` runs durable tasks in the simulator."""

import os
import subprocess
import sys
from pathlib import Path

from simulation.scenarios import mixed

from support.sim.limits import DEFAULTS, Limits
from support.sim.plans import plan
from support.sim.run import simulate
from timeball.client.worker.gathering import Gathering
from timeball.client.worker.reporter import Reporter

RUN = Path(__file__).with_name("simulate.py")
ONLY = "kill"
STOPS = {"workers killed", "workers stopped", "workers paused"}


def test_real_workers_finish_their_tasks_and_give_the_same_trace_in_another_process(tmp_path: Path):
    runs = (simulate(plan(seed, [ONLY], ["real_worker"], DEFAULTS)) for seed in range(20))
    run = next(one for one in runs if one.violations or one.tasks.keys() >= STOPS)
    assert run.violations == []
    assert all(run.tasks[kind] for kind in ("programs", "checkpoints", "plain jobs"))

    chosen = ["--seed", str(run.plan.seed), "--only", ONLY, "--features", "real_worker"]
    other = subprocess.run(
        [sys.executable, RUN, *chosen, "--default-limits", "--traces", tmp_path],
        env={**os.environ, "PYTHONHASHSEED": "random"},
        capture_output=True,
        text=True,
        check=True,
    )
    assert f"trace {run.trace_hash}" in other.stdout


def test_real_worker_gathers_its_claims_in_some_runs(monkeypatch):
    wait, delays_s = Gathering.wait, []

    def recorded_wait(self, delay_s):
        delays_s.append(delay_s)
        return wait(self, delay_s)

    monkeypatch.setattr(Gathering, "wait", recorded_wait)
    runs = (simulate(plan(seed, [ONLY], ["real_worker"], DEFAULTS)) for seed in range(20))
    run = next(one for one in runs if one.violations or delays_s)
    assert run.violations == []


def test_dead_letter_that_leaves_memory_at_once_keeps_its_key_for_a_replay():
    scenario = mixed(8, "fail", "send_or_start", pause_s=0.2, batch=1, queue=0.5)
    assert scenario.violations(0, archive=True, limits=Limits(keep_dead=0)) == []


def test_worker_that_drops_a_success_is_found_although_its_lease_expires(monkeypatch):
    complete = Reporter.complete

    def drop_first_attempts(self, lease, result):
        self.lose(lease) if lease.delivery.attempt == 1 else complete(self, lease, result)

    monkeypatch.setattr(Reporter, "complete", drop_first_attempts)
    runs = (simulate(plan(seed, [ONLY], ["real_worker"], DEFAULTS)) for seed in range(5))
    assert any("dropped the outcome" in text for run in runs for text in run.violations)
