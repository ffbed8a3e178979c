"""A run's previous success outlives the records, a snapshot and the run's time in the archive."""

import pytest

from compatibility.golden.record import DeadLetterArchive
from timeball.cluster.dispatch.recurring.catchup import plan
from timeball.cluster.state.model.previous_success import previous_success_of
from timeball.cluster.state.schema.definitions import Every, Timetable
from timeball.cluster.state.schema.feature_levels import PREVIOUS_SUCCESS
from timeball.cluster.state.schema.operations import (
    AdvanceTimetables,
    BackfillJob,
    RaiseLevel,
    RewindLogTime,
)
from timeball.cluster.state.schema.results import ItemResult

HOUR_MS = 3_600_000


class Hourly:
    """A schedule whose runs are named by their hour."""

    def __init__(self, log, level=PREVIOUS_SUCCESS):
        self.log, self.start_ms = log, log.now_ms
        log.apply(RaiseLevel(log.machine.level, level))
        log.settings(keep_finished=0, catch_up_per_s=0)
        timetable = Timetable((Every(HOUR_MS, log.now_ms),), catch_up="none")
        self.job, _ = log.create(timetable=timetable, first_ms=log.now_ms + HOUR_MS)

    def hold(self, hour):
        return self.job, self.start_ms + int(hour * HOUR_MS)

    def move_to(self, hour):
        log = self.log
        log.now_ms = self.hold(hour)[1]
        while step := plan(log.machine.job(self.job), log.now_ms, grace_ms=10, limit=9, room=9):
            log.apply(AdvanceTimetables([step]))

    def claim(self, hour):
        """Return the token, and the hour of the previous success."""
        token = self.log.claim_when_due(self.hold(hour))
        previous_ms = previous_success_of(self.log.execution(self.hold(hour)))
        return token, previous_ms and (previous_ms - self.start_ms) // HOUR_MS

    def run(self, hour):
        token, previous = self.claim(hour)
        self.log.succeed(self.hold(hour), token)
        return previous

    def run_on_time(self, *hours):
        return [self.move_to(hour) or self.run(hour) for hour in hours]


def reload(log):
    chunks, log.machine = list(log.machine.dump()), type(log.machine)()
    log.machine.load(chunks)


def test_it_outlives_the_records_and_a_snapshot_in_constant_space(log):
    hourly = Hourly(log)
    assert hourly.run_on_time(*range(1, 20)) == [None, *range(1, 19)]
    recurrence = log.machine.job(hourly.job).recurrence
    assert len(recurrence.successes) <= 2
    assert not recurrence.previous
    recurrence.history.clear()
    reload(log)
    assert hourly.run_on_time(20) == [19]


def test_runs_that_begin_out_of_order_get_the_success_before_them(log):
    hourly = Hourly(log)
    for hour in range(1, 10):
        hourly.move_to(hour)
    order = {1: None, 3: 1, 9: 3, 8: 3, 7: 3, 6: 3, 5: 3, 4: 3, 2: 1}
    assert {hour: hourly.run(hour) for hour in order} == order
    assert hourly.run_on_time(10) == [9]


def test_backfill_of_an_old_outage_begins_at_the_success_before_it(log):
    hourly = Hourly(log)
    hourly.run_on_time(1, 2)
    hourly.move_to(5.5)
    hourly.run_on_time(*range(6, 12))
    log.apply(BackfillJob(hourly.job, 1, [hourly.hold(hour)[1] for hour in (3, 4, 5)]))
    assert [hourly.run(hour) for hour in (3, 4, 5)] == [2, 3, 4]
    assert hourly.run_on_time(12) == [11]


@pytest.mark.parametrize("hour", [1, 2])
def test_dead_letter_keeps_it_in_the_archive(log, hour):
    hourly, archive = Hourly(log), DeadLetterArchive(log.machine)
    hourly.run_on_time(*range(1, hour))
    hourly.move_to(hour)
    token, previous = hourly.claim(hour)
    log.fail(hourly.hold(hour), token, non_retryable=True)
    archive.follow(log.applied)
    log.settings(keep_dead=0, keep_finished=0)
    assert log.execution(hourly.hold(hour)) is None
    hourly.run_on_time(hour + 1, hour + 2)
    assert log.apply(archive.replay(hourly.hold(hour))) == [[ItemResult.ACCEPTED]]
    reload(log)
    assert hourly.run(hour) == previous == (hour - 1 or None)
    assert hourly.run_on_time(hour + 3) == [hour + 2]


def test_first_run_after_an_upgrade_knows_the_success_before_it(log):
    hourly = Hourly(log, PREVIOUS_SUCCESS - 1)
    assert hourly.run_on_time(1, 2) == [None, None]
    log.apply(RaiseLevel(log.machine.level, PREVIOUS_SUCCESS))
    assert hourly.run_on_time(3) == [2]


def test_runs_of_a_wrong_future_do_not_hide_the_last_real_success(log):
    hourly = Hourly(log)
    hourly.run_on_time(1, 2)
    hourly.move_to(99.5)
    hourly.run_on_time(100, 101, 102)
    log.now_ms = hourly.hold(2.5)[1]
    log.apply(RewindLogTime(log.now_ms))
    assert hourly.run_on_time(3, 4) == [2, 3]
