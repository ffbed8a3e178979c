"""`Runs` behaves like a dict of executions by nominal time."""

import random

import pytest

from timeball.cluster.state.model.records import NO_EXECUTIONS, Execution, Job, Runs
from timeball.cluster.state.schema.defaults import DEFAULT_POLICY

JOB = Job(1, "q", b"", 0, DEFAULT_POLICY, 5, "", 0, "", NO_EXECUTIONS)


@pytest.mark.parametrize("times", [2, 3, 4, 12])
@pytest.mark.parametrize("in_order", [False, True])
def test_runs_agree_with_a_dict(times, in_order):
    rng, runs, model = random.Random(times), Runs(), {}
    for _ in range(500):
        at_ms = rng.randrange(times)
        if at_ms in model:
            runs.remove(model.pop(at_ms))
        else:
            model[at_ms] = Execution(JOB, at_ms, at_ms, 1)
            (runs.insert if in_order else runs.add)(model[at_ms])
        if sorts := rng.random() < 0.1:
            runs.sort()
        if in_order or sorts:
            model = dict(sorted(model.items()))
        assert list(zip(runs, runs.values(), strict=True)) == list(model.items())
        assert (len(runs), bool(runs)) == (len(model), bool(model))
        assert runs.last() is next(reversed(model.values()), None)
        for one in range(times):
            assert (runs.get(one), one in runs) == (model.get(one), one in model)
