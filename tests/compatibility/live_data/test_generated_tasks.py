"""Generated durable tasks have the effects of an uninterrupted run, or are parked first."""

from collections import Counter
from unittest.mock import patch

import pytest

from compatibility.live_data import agent_programs, interrupted
from compatibility.live_data.outcomes import outcome_of
from support.agents.model_server import OFFLINE
from timeball.client.durable.replay import idleness

HUNDREDS = pytest.mark.parametrize("first", range(0, 1_000, 100))
WAYS = pytest.mark.parametrize("way", interrupted.WAYS)


@pytest.fixture(autouse=True)
def _offline(monkeypatch):
    for name, value in OFFLINE.items():
        monkeypatch.setenv(name, value)


def check(outcomes, way):
    """Only a world that changes outside the checkpoints parks runs, and it does park some."""
    print(way, Counter(outcomes.values()))
    ends = {"finished"} if way == "stored" else {"finished", "parked"}
    assert {seed: each for seed, each in outcomes.items() if each not in ends} == {}
    assert way == "stored" or "parked" in outcomes.values()


@pytest.fixture(params=["suspending", "staying"])
def _waits(request, monkeypatch):
    """Most programs are too short to stay in their workers, so they also run as if long."""
    if request.param == "suspending":
        yield
        return
    monkeypatch.setattr(idleness, "MIN_CHECKPOINTS", 0)
    monkeypatch.setattr(idleness, "STAY_PER_CHECKPOINT_MS", 100)
    stay = idleness.Idleness.stay
    with patch.object(idleness.Idleness, "stay", autospec=True, side_effect=stay) as spy:
        yield
    assert spy.called


@WAYS
@pytest.mark.usefixtures("_waits")
async def test_some_interrupted_tasks(way):
    # Live data parks few programs, such as the last two. A change of the generator needs others.
    check(await interrupted.outcomes_of([*range(12), 26, 36], way), way)


@HUNDREDS
@WAYS
@pytest.mark.usefixtures("_waits")
async def test_1000_interrupted_tasks(way, first):
    check(await interrupted.outcomes_of(range(first, first + 100), way), way)


@pytest.mark.slow
def test_some_agents_with_the_date_in_their_instructions():
    check({seed: agent_programs.outcome_of(seed, "stored") for seed in range(3)}, "stored")


@pytest.mark.parametrize("first", range(0, 1_000, 50))
def test_1000_agents_with_the_date_in_their_instructions(first):
    """The ways take turns, and so do the three frameworks."""
    way = interrupted.WAYS[first // 50 % 3]
    check({x: agent_programs.outcome_of(x, way) for x in range(first, first + 50)}, way)


def approvals(seeds, directory):
    outcomes = {seed: outcome_of(seed, directory) for seed in seeds}
    for seed, each in outcomes.items():
        # An answer names the item that it was asked for. A bare `receive` cannot reveal a shift.
        misdirected = [x for x in each["effects"] if x[0] == "pay" and x[1] != x[2]]
        assert not misdirected or not any(x[0] == "ask" for x in each["effects"]), seed
    check({seed: each["state"] for seed, each in outcomes.items()}, "live")


def test_some_tasks_whose_data_changes_daily_give_no_answer_to_another_item(tmp_path):
    approvals(range(8), tmp_path)


@pytest.mark.parametrize("first", range(0, 300, 50))
def test_300_tasks_whose_data_changes_daily_give_no_answer_to_another_item(tmp_path, first):
    approvals(range(first, first + 50), tmp_path)
