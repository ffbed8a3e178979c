"""Runs that earlier releases have suspended finish. If their live data changes, they are parked."""

import json

import pytest

from compatibility.suspended.runs import HERE, RELEASES, SAMPLES, resume
from support.agents.model_server import OFFLINE

# The agents have the date only in their instructions. Two samples differ in two calls.
PARKED_NEXT_DAY = {"skipped_agent": 1, "reminders": 2, "sign_up": 1, "trace_ids": 2}


@pytest.mark.parametrize("day", [4, 5], ids=["same day", "next day"])
@pytest.mark.parametrize("name", SAMPLES)
@pytest.mark.parametrize("release", RELEASES)
def test_a_suspended_run_finishes_and_repeats_no_call(monkeypatch, release, name, day):
    for variable, value in OFFLINE.items():
        monkeypatch.setenv(variable, value)
    checkpoints = json.loads((HERE / f"{release}.json").read_text("utf-8"))[name]
    # Release 0.16 stored no hash of a `checkpointed` call.
    is_compared = day == 5 and (release, name) != ("0.16.0", "trace_ids")
    assert resume(name, checkpoints, day) == (PARKED_NEXT_DAY.get(name, 0) if is_compared else 0)
