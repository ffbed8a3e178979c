"""Journals recorded by earlier releases replay to the same state in this one.

A released journal is never recorded again. If its outcome changed, the nodes of a cluster would
diverge during an upgrade.
"""

import importlib.util
import json
from pathlib import Path
from typing import Any, get_args

import pytest

from support.sim.checks.sizes import check_sizes
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.attempts import Outcome
from timeball.cluster.state.schema.definitions import At, Cron, Dates, Every, Interval, Window
from timeball.cluster.state.schema.feature_levels import SUPPORTED_LEVEL
from timeball.cluster.state.schema.operations import AnyOperation, decode_entry

HERE = Path(__file__).parent
JOURNALS = sorted(HERE.glob("level-*.journal"), key=lambda path: int(path.stem.split("-")[1]))


def _load_record() -> Any:
    spec = importlib.util.spec_from_file_location("golden_record", HERE / "record.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


record = _load_record()


@pytest.mark.parametrize("journal", JOURNALS, ids=lambda path: path.stem)
def test_recorded_journal_replays_to_the_recorded_state(journal: Path) -> None:
    expected = json.loads(journal.with_suffix(".json").read_text("utf-8"))
    entries = record.load(journal)
    assert len(entries) >= 500
    machine = StateMachine()
    assert record.replay(entries, machine) == expected
    assert journal.stem == f"level-{machine.level}"
    # A node that starts from a snapshot in the middle reaches the same state.
    half = len(entries) // 2
    first, second = StateMachine(), StateMachine()
    record.replay(entries[:half], first)
    second.load(first.dump())
    assert record.replay(entries[half:], second) == expected


def test_every_feature_level_has_a_recorded_journal() -> None:
    assert [path.stem for path in JOURNALS] == [f"level-{at + 1}" for at in range(SUPPORTED_LEVEL)]


def test_recorded_journals_cover_every_operation_schedule_rule_and_outcome() -> None:
    operations: set[type] = set()
    parts: set[type] = set()
    machine = StateMachine()
    outcomes: set[Outcome] = set()
    totals: dict[str, int] = {}
    for journal in JOURNALS:
        machine = StateMachine()
        for index, entry in record.load(journal):
            for operation in decode_entry(entry).operations:
                operations.add(type(operation))
                for job in getattr(operation, "jobs", ()):
                    timetable = getattr(job, "timetable", None)
                    if timetable is not None:
                        parts |= {type(one) for one in (*timetable.rules, *timetable.exclusions)}
            applied = machine.apply(index, entry)
            for touched in applied.touched:
                for attempt in getattr(touched, "attempts", None) or ():
                    outcomes.add(attempt.outcome)
        for name, total in record.outcome(machine)["totals"].items():
            totals[name] = totals.get(name, 0) + total
    assert operations == set(get_args(AnyOperation))
    assert parts == {Every, Interval, Cron, At, Dates, Window}
    assert outcomes >= set(Outcome) - {Outcome.CANCELLED}, "no operation produces this outcome yet"
    assert all(totals.values()), totals


@pytest.mark.parametrize("seed", range(5))
def test_node_restored_from_a_snapshot_around_a_log_time_rewind_ends_in_the_same_state(
    seed: int,
) -> None:
    recorder = record.Recorder(seed)
    recorder.record(record.REWINDS_AT[1] + 100)
    restored = StateMachine()
    for position, (index, entry) in enumerate(recorder.entries):
        assert restored.apply(index, entry).halt is None
        if position in record.REWINDS_AT or position + 1 in record.REWINDS_AT:
            restored.load(list(restored.dump()))
    assert restored.digest() == recorder.machine.digest()


@pytest.mark.slow
@pytest.mark.parametrize("journal", JOURNALS[-2:], ids=lambda path: path.stem)
def test_tracked_state_size_always_equals_a_recount(journal: Path) -> None:
    machine = StateMachine()
    for position, (index, entry) in enumerate(record.load(journal)):
        machine.apply(index, entry)
        if position % 10 == 0:
            check_sizes(machine)
