"""The limits on queues, requirements and instructions, at both feature levels."""

import subprocess
import sys

import pytest

from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import bounds, feature_levels
from timeball.cluster.state.schema.create_result import CreateStatus
from timeball.cluster.state.schema.definitions import Options
from timeball.cluster.state.schema.operations import (
    CancelJobs,
    ConfigureQueue,
    InstructWorker,
    NewJob,
    RaiseLevel,
)
from timeball.cluster.state.schema.results import ChangeStatus
from timeball.cluster.state.schema.settings import ACTIVE, PAUSED, QueueChange


def in_batches(numbers):
    return [numbers[start : start + 1_000] for start in range(0, len(numbers), 1_000)]


def create(log, jobs):
    created = [one for batch in in_batches(jobs) for one in log.create_all(*batch)]
    return all(one.status is CreateStatus.CREATED for one in created)


def add_queues(log, numbers):
    return create(log, [NewJob(f"q{number}", b"") for number in numbers])


def add_requirements(log, numbers):
    sets = [Options(requires=(f"host-{number}",)) for number in numbers]
    return create(log, [NewJob("q", b"", options=options) for options in sets])


def add_settings(log, numbers):
    verdicts = log.apply(*(ConfigureQueue(f"q{n}", -1, QueueChange(PAUSED)) for n in numbers))
    return all(verdict.status is ChangeStatus.CHANGED for verdict in verdicts)


def add_instructions(log, numbers):
    verdicts = log.apply(*(InstructWorker(f"w{number}", "quiet") for number in numbers))
    return set(verdicts) == {ChangeStatus.CHANGED}


@pytest.mark.parametrize(
    ("add", "at_level_1", "name"),
    [
        (add_queues, 10_000, "MAX_QUEUES"),
        (add_settings, 10_000, "MAX_CONFIGURED_QUEUES"),
        (add_requirements, 256, "MAX_REQUIREMENTS"),
        (add_instructions, 1_000, "MAX_INSTRUCTIONS"),
    ],
)
def test_size_limits_rise_only_when_the_feature_level_is_raised(
    log, monkeypatch, add, at_level_1, name
):
    assert add(log, range(at_level_1))
    assert not add(log, [at_level_1])
    log.apply(RaiseLevel(1, feature_levels.HIGHER_LIMITS))
    assert add(log, [at_level_1])
    loaded = StateMachine()
    loaded.load(log.machine.dump())
    assert loaded.digest() == log.machine.digest()
    monkeypatch.setattr(bounds, name, at_level_1 + 1)
    assert not add(log, [at_level_1 + 1])


def test_sorted_queue_names_track_changes_and_survive_a_snapshot(log):
    log.settings(keep_finished=0)
    jobs = {name: log.create(name)[0] for name in ("m", "z", "a")}
    log.apply(*(ConfigureQueue(name, -1, QueueChange(PAUSED)) for name in ("y", "b", "k")))
    log.apply(CancelJobs([jobs["m"]]), ConfigureQueue("k", -1, QueueChange(ACTIVE)))
    loaded = StateMachine()
    loaded.load(log.machine.dump())
    for machine in (log.machine, loaded):
        assert list(machine.queue_names) == ["a", "z"]
        assert list(machine.configured_names) == ["b", "y"]
        assert machine.queue_names.after("a", 5) == ["z"]


def test_a_low_soft_limit_of_open_files_is_raised_to_the_hard_limit():
    program = (
        "import resource; from timeball.cluster.runtime.resources import raise_open_files_limit;"
        "resource.setrlimit(resource.RLIMIT_NOFILE, (64, 512));"
        "print(raise_open_files_limit(), resource.getrlimit(resource.RLIMIT_NOFILE))"
    )
    printed = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert printed == "512 (512, 512)\n"
