"""Runs that earlier releases have suspended finish, with or without a digest of their code."""

import json

import pytest

from compatibility.suspended.runs import HERE, RELEASES, SAMPLES, resume
from support.agents.model_server import OFFLINE


@pytest.mark.parametrize("day", [4, 5], ids=["same day", "next day"])
@pytest.mark.parametrize("name", SAMPLES)
@pytest.mark.parametrize("release", RELEASES)
def test_a_suspended_run_finishes_and_repeats_no_call(monkeypatch, release, name, day):
    for variable, value in OFFLINE.items():
        monkeypatch.setenv(variable, value)
    checkpoints = json.loads((HERE / f"{release}.json").read_text("utf-8"))[name]
    warnings = resume(name, checkpoints, day)
    is_recorded = release != "0.16.0" or name in ("skipped_agent", "reminders", "sign_up")
    assert len(warnings) == (day == 5 and is_recorded), warnings
