"""A schedule with `after_end` goes on however its run ends, while leaders and workers fail."""

from collections import defaultdict

import pytest
from msgspec.structs import replace

from support.sim.checks import states
from support.sim.limits import DEFAULTS
from support.sim.mixed import actions, workload
from support.sim.mixed.draws import Mix
from support.sim.plans import plan
from support.sim.run import simulate
from timeball.cluster.state.model.attempts import Outcome
from timeball.cluster.state.model.records import ExecutionState

MAX_SEEDS = 40
ENDINGS = {"succeeded", "dead", "cancelled", "expired", "deadline", "lost", "replayed", "purged"}
MIX = Mix(
    {"retry": 1.0, "deadline_ms": 0.3, "expires_after_ms": 0.3},
    {},
    steps=["work", "work", "fail", "die", "sleep"],
    submits=["schedule"],
    actions=["replay", "purge", "bulk", "trigger", "stop_queue", "terminate_worker"],
    pause_s=1.5,
)


def endings_of(run) -> set[str]:
    if run.missed_deadline:
        return {"deadline"}
    found = {"expired" if run.reason == "expired" else run.state.name.lower()}
    if any(attempt.outcome is Outcome.LEASE_EXPIRED for attempt in run.attempts):
        found.add("lost")
    return found


@pytest.mark.timeout(600)
def test_next_run_is_planned_after_every_kind_of_ending(monkeypatch: pytest.MonkeyPatch):
    """`checks.states` finds a schedule that stops. This makes sure that it meets each ending."""
    check, followed = states._breaks_after_end, set()
    dead: dict[object, set[object]] = defaultdict(set)
    pending: dict[object, set[str]] = defaultdict(set)

    def observe(state, job):
        runs = state.executions_of(job)
        pending[job] |= {
            "replayed" if run.state is not ExecutionState.DEAD else "purged"
            for run in dead[job]
            if run.state is not ExecutionState.DEAD or run not in runs
        }
        dead[job] = {run for run in runs if run.state is ExecutionState.DEAD}
        if any(run.due_ms > state.log_time_ms and not run.token for run in runs):
            followed.update(pending.pop(job), *(endings_of(x) for x in runs if x.finished_ms))
        return check(state, job)

    monkeypatch.setattr(states, "_breaks_after_end", observe)
    monkeypatch.setattr(actions, "AFTER_END_SHARE", 1.0)
    monkeypatch.setattr(workload, "draw_mix", lambda *_: MIX)
    for seed in range(MAX_SEEDS):
        drawn = plan(seed, ["kill", "isolate", "crash_worker"], ["mixed"], DEFAULTS)
        assert simulate(replace(drawn, length_ms=max(drawn.length_ms, 25_000))).violations == []
        if followed >= ENDINGS:
            break
    assert not ENDINGS - followed
