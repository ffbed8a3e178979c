"""The timetable checkers detect violations: each test falsifies one fact of a good run."""

from collections.abc import Callable, Iterator
from functools import cache
from typing import Any

import pytest
from msgspec.structs import replace

from support.sim.checks.timetable_events import (
    QUEUE,
    Explained,
    PayloadDelivered,
    Requested,
    Responded,
)
from support.sim.checks.timetables import RULES, Timetables, judge_timetables
from support.sim.limits import DEFAULTS
from support.sim.plans import plan
from support.sim.run import Simulation, quiet
from support.sim.schedules import beats
from timeball.bench.verify.history import Delivered, FinalState
from timeball.client.messages import (
    AtRule,
    Cron,
    CronRule,
    Every,
    EveryRule,
    ExecutionView,
    Paused,
    Union,
    WindowExcluded,
)

Falsify = Callable[[list[Any], FinalState], tuple[list[Any], FinalState]]
SEEDS = range(8)
"""Each of these runs has nearly every kind of timetable request; together they have all."""


@cache
def good(seed: int) -> Simulation:
    """The run of a seed without its faults, so that every outcome is certain."""
    with quiet():
        run = Simulation(replace(plan(seed, (), ["recurring"], DEFAULTS), faults=[], timekeepers=4))
        assert run.run().violations == []
    return run


def _events(kind: type, change: Callable[[Any], Any]) -> Falsify:
    """Map the events of a kind. A result of None leaves an event unchanged."""

    def falsify(events: list[Any], final: FinalState) -> tuple[list[Any], FinalState]:
        return [
            (change(event) or event) if isinstance(event, kind) else event for event in events
        ], final

    return falsify


def _views(change: Callable[[ExecutionView], ExecutionView | None]) -> Falsify:
    def falsify(events: list[Any], final: FinalState) -> tuple[list[Any], FinalState]:
        views = [
            (change(view) or view) if view.queue == QUEUE else view for view in final.executions
        ]
        return events, replace(final, executions=views)

    return falsify


def _without(origin: str) -> Falsify:
    def falsify(events: list[Any], final: FinalState) -> tuple[list[Any], FinalState]:
        views = [view for view in final.executions if view.origin != origin]
        return events, replace(final, executions=views)

    return falsify


def _one_more(one: Explained) -> Explained:
    timetable = one.answer.timetable
    return replace(
        one, answer=replace(one.answer, timetable=replace(timetable, fired=timetable.fired + 1))
    )


def _skips_more(one: Explained) -> Explained:
    timetable = replace(one.answer.timetable, skips=one.answer.timetable.skips + 1)
    return replace(one, answer=replace(one.answer, timetable=timetable))


def _paused(one: Explained) -> Explained:
    paused = Paused("2027-01-15T08:00:00Z", "falsified")
    return replace(
        one, answer=replace(one.answer, timetable=replace(one.answer.timetable, paused=paused))
    )


def _runs_once(asked: Requested) -> Requested | None:
    schedule = asked.schedule
    return None if schedule is None else replace(asked, schedule=replace(schedule, max_runs=1))


def _never_pauses(asked: Requested) -> Requested | None:
    if asked.schedule is None:
        return None
    return replace(asked, schedule=replace(asked.schedule, pause_on_failure=False))


def _elsewhen(view: ExecutionView) -> ExecutionView | None:
    if view.origin != "timetable":
        return None
    return replace(
        view, nominal_at=view.nominal_at.replace("T08:", "T07:").replace("Z", "")[:19] + ".001Z"
    )


def _early(view: ExecutionView) -> ExecutionView | None:
    return replace(view, due_at=view.due_at.replace("T08:", "T07:"))


def _delivered_in_a_pause(events: list[Any], final: FinalState) -> tuple[list[Any], FinalState]:
    """Add the delivery of a later occurrence after each acknowledged pause."""

    def falsified() -> Iterator[Any]:
        pauses = {
            (e.source, e.number) for e in events if isinstance(e, Requested) if e.action == "pause"
        }
        for event in events:
            yield event
            if isinstance(event, Responded) and (event.source, event.number) in pauses:
                for view in final.executions:
                    if view.job_id == event.job_id and view.origin == "timetable":
                        yield Delivered(
                            at_us=event.at_us + 1,
                            source="w1",
                            execution_id=view.execution_id,
                            job_id=view.job_id,
                            token=1,
                            attempt=1,
                            nominal_ms=event.at_us // 1000 + 101,
                            due_ms=event.at_us // 1000 + 101,
                            claim_sent_us=event.at_us,
                        )

    return list(falsified()), final


def _goes_on(events: list[Any], final: FinalState) -> tuple[list[Any], FinalState]:
    return events, replace(final, jobs=[replace(job, state="active") for job in final.jobs])


FALSIFIED: dict[str, list[Falsify]] = {
    "unnamed": [_views(_elsewhen)],
    "accounting": [_events(Explained, _one_more)],
    "max_runs": [_events(Requested, _runs_once)],
    "pause": [_delivered_in_a_pause],
    "skip": [_events(Explained, _skips_more)],
    "trigger": [
        _without("trigger"),
        _events(
            Responded,
            lambda event: replace(event, executions=("1-1",)) if event.executions else None,
        ),
    ],
    "backfill": [_without("backfill")],
    "failure": [lambda e, f: _events(Requested, _never_pauses)(*_events(Explained, _paused)(e, f))],
    "payload": [
        _events(PayloadDelivered, lambda one: replace(one, payload=1)),
        _events(Requested, lambda one: replace(one, at_us=one.at_us + 60_000_000)),
    ],
    "version": [_events(Responded, lambda event: replace(event, version=event.version + 1))],
    "jitter": [_views(_early)],
    "cancel": [_goes_on],
}


@pytest.mark.parametrize("rule", RULES)
def test_each_timetable_checker_detects_a_falsified_run(rule: str):
    def seen(falsify: Falsify, run: Simulation) -> bool:
        found = judge_timetables(*falsify(run.events, run.final), skewed=False)
        return rule in {violation.partition(":")[0] for violation in found}

    for falsify in FALSIFIED[rule]:
        assert any(seen(falsify, good(seed)) for seed in SEEDS)


def test_job_keeps_its_earlier_schedules_when_its_timekeeper_starts_over():
    def schedules(events: list[Any], final: FinalState) -> dict[str, list[Any]]:
        seen = Timetables(events, final, skewed=False, forgets=False)
        return {job_id: seen.schedules(one) for job_id, one in seen.explained.items()}

    run = next(
        run
        for run in map(good, SEEDS)
        if any(len(found) > 1 for found in schedules(run.events, run.final).values())
    )
    start_over = _events(Requested, lambda asked: replace(asked, line=asked.number))
    found = schedules(*start_over(run.events, run.final))

    assert any(len(one) > 1 for one in found.values())
    for job_id, possible in schedules(run.events, run.final).items():
        assert all(schedule in possible for schedule in found[job_id])


def test_reference_schedule_arithmetic_gives_the_expected_nominal_times():
    assert beats(Every(interval_ms=700, anchor=1_000), 0, 2_500) == [1_000, 1_700, 2_400]
    assert beats(Every(interval_ms=700, anchor=1_000), 1_000, 2_400) == [1_700, 2_400]
    assert beats(Cron("*/5 * * * * *"), 5_000, 15_000) == [10_000, 15_000]
    union = Union(
        [
            EveryRule(interval_ms=2_000, anchor=0),
            CronRule("*/5 * * * * *"),
            AtRule([9_000, 10_000]),
        ],
        start=4_000,
        until=12_000,
        exclude=[WindowExcluded("6-8 * * * * *")],
    )
    assert beats(union, 0, 60_000) == [4_000, 5_000, 9_000, 10_000, 12_000]
