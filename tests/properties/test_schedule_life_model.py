"""A node gives a schedule the runs that the six rules do. `STORIES=5000 make fuzz` tells more."""

import os

import pytest
from hypothesis import given, settings

from support.schedule_life.backfill_stories import backfill_story, tell_backfills
from support.schedule_life.stories import edit_story, stories, tell, timer_story

pytestmark = pytest.mark.slow

MONTHLY = {"plan": "monthly", "immediately": True}
SOON, LATER = ("wait", 9, True), ("wait", 70, True)
NOTICE, NEW_CARD = ("edit", "until", 6, "put"), ("edit", "card", 1, "put")
RETURN = ("edit", "until", None, "put")
WEEKLY = ("edit", "plan", "weekly", "put")
SKIP = ("skip", "next")
KNOWN = {
    "edit": (MONTHLY, [SOON, NEW_CARD]),
    "withdrawn notice": (MONTHLY, [SOON, NOTICE, ("edit", "until", None, "outbox")]),
    "notice during a run": (MONTHLY, [("attempt", "slow"), NOTICE, ("edit", "until", 50, "put")]),
    "repeated notice in a trial": ({"start": 10**6}, [NOTICE, LATER, ("edit", "card", 0, "put")]),
    "paid instalments": (MONTHLY | {"start": 0, "max_runs": 2}, [LATER, NEW_CARD]),
    "more instalments": (
        MONTHLY | {"start": 0, "max_runs": 2},
        [LATER, ("edit", "max_runs", 4, "put")],
    ),
    "leading clock": (MONTHLY | {"start": 3}, [SOON, ("edit", "start", 0.02, "put")]),
    "outage": ({"plan": "weekly", "catch_up": "all"}, [("outage", 40)]),
    "return after a pause": (MONTHLY, [("pause", None), NOTICE, SOON, RETURN]),
    "skip, new plan and undo": (MONTHLY, [SKIP, ("skip", "skipped"), WEEKLY, ("unskip",)]),
    "skip during a notice": (MONTHLY, [SKIP, NOTICE, ("wait", 2, True), RETURN]),
}


@pytest.mark.parametrize("name", KNOWN)
@pytest.mark.parametrize("kind", ["task", "declared", "file", "plain"])
def test_known_life_of_a_schedule_follows_the_model(kind, name):
    tell((kind, *KNOWN[name]))


TIMER, DELETE, SLOW = ("timer", 30, 1, "put"), ("delete", "put"), ("attempt", "slow")
LATE_TIMER = ("timer", 86_400, 2, "put")
TIMERS = {
    "snoozed and deleted": [TIMER, ("timer", 150, 2, "put"), DELETE],
    "put again during its run": [TIMER, SLOW, TIMER, ("claim",), SLOW],
    "in place of an interval whose run is due": [("wait", 9, False), LATE_TIMER, ("claim",)],
    "put again while its run awaits a retry": [TIMER, ("attempt", "retry"), TIMER, ("claim",)],
    "put by a run that a delete has cancelled": [TIMER, SLOW, DELETE, ("in_run", TIMER)],
}


@pytest.mark.parametrize("name", TIMERS)
def test_known_life_of_a_timer_follows_the_model(name):
    tell(("task", {"plan": "weekly"}, TIMERS[name]))


@pytest.mark.parametrize("first", range(0, 500, 100))
def test_seeded_lives_of_timers_follow_the_model(first):
    for seed in range(first, first + 100):
        tell(timer_story(seed))


@pytest.mark.parametrize("first", range(0, int(os.environ.get("STORIES", "25")), 25))
def test_seeded_edits_follow_the_model(first):
    for seed in range(first, first + 25):
        tell(edit_story(seed))


@pytest.mark.parametrize("seed", [*range(5), 395])
def test_backfills_follow_the_model_under_each_overlap_policy(seed):
    tell_backfills(backfill_story(seed))


@pytest.mark.parametrize("first", range(0, int(os.environ.get("STORIES", "25")), 25))
def test_seeded_backfills_follow_the_model(first):
    for seed in range(first, first + 25):
        tell_backfills(backfill_story(seed))


@settings(max_examples=int(os.environ.get("STORIES", "60")))
@given(stories())
def test_random_life_of_a_schedule_follows_the_model(story):
    tell(story)
