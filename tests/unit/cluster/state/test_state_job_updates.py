"""Updating and putting jobs. Executions that have started keep their definition."""

import pytest

from timeball.cluster.state.model.backoff import jitter_offset
from timeball.cluster.state.model.records import ExecutionState, JobState
from timeball.cluster.state.model.run_facts import definition_of
from timeball.cluster.state.model.sizes import kept_bytes
from timeball.cluster.state.schema.bounds import MAX_PAYLOAD_BYTES, MAX_TIME_MS
from timeball.cluster.state.schema.create_result import CreateStatus
from timeball.cluster.state.schema.definitions import Cron, Every, RetryPolicy, Timetable
from timeball.cluster.state.schema.operations import (
    Advance,
    AdvanceTimetables,
    Change,
    NewJob,
    ParkTimetables,
    PauseJob,
    PutJob,
    UpdateJob,
)
from timeball.cluster.state.schema.results import AdvanceResult, Changed, ChangeStatus, ItemResult

EVERY_MINUTE = Timetable((Every(60_000, 0),))
EVERY_SECOND = Timetable((Every(1_000, 0),))


def recurring(log, first_in_ms=60_000, timetable=EVERY_MINUTE, **rest):
    return log.create(timetable=timetable, first_ms=log.now_ms + first_in_ms, **rest)


def update(log, job, version=0, **change):
    return log.apply(UpdateJob(job, version, Change(**change)))[0]


def put(log, name="nightly", timetable=EVERY_MINUTE, first_in_ms=60_000, queue="q", **rest):
    payload = rest.pop("payload", b"\xc0")
    new = NewJob(queue, payload, log.now_ms + first_in_ms, timetable=timetable, **rest)
    return log.apply(PutJob(name, new))[0]


def advance(log, job, nominals, version=None):
    record = log.machine.job(job)
    item = Advance(job, version or record.version, record.planned_ms, nominals, nominals[-1])
    return log.apply(AdvanceTimetables([item]))[0][0]


def scheduled(log, job):
    return [
        one.nominal_ms
        for one in log.machine.executions_of(log.machine.job(job))
        if one.state is ExecutionState.SCHEDULED
    ]


# One-time jobs


def test_rescheduling_a_one_time_job_replaces_its_execution(log):
    job, first_ms = log.create(delay_ms=10_000)
    assert update(log, job, first_ms=first_ms + 5) == Changed(ChangeStatus.CHANGED, job, 2)
    assert log.machine.execution(job, first_ms) is None
    assert log.claim((job, first_ms + 5)) == [0], "not due yet"
    assert update(log, job, delay_ms=0) == Changed(ChangeStatus.CHANGED, job, 3)
    (found,) = scheduled(log, job)
    assert found == log.now_ms
    assert log.machine.execution(job, found) in log.applied.touched
    assert log.claim((job, found)) != [0]


def test_job_rescheduled_ten_thousand_times_has_one_pending_execution(log):
    job, _ = log.create(delay_ms=10)
    for step in range(10_000):
        log.pass_ms(step % 3)
        assert update(log, job, delay_ms=step * 7_919 % 23 + 1).status is ChangeStatus.CHANGED
        assert len(log.machine.pending) == 1
    assert len(scheduled(log, job)) == 1
    assert log.machine.job(job).version == 10_001
    log.machine.load(list(log.machine.dump()))


@pytest.mark.parametrize(
    ("change", "field"),
    [
        ({"payload": b"\x01"}, "payload"),
        ({"priority": 9}, "priority"),
        ({"timeout_ms": 7}, "timeout_ms"),
        ({"retry": RetryPolicy(9)}, "retry"),
    ],
)
def test_each_job_field_can_be_updated_on_its_own(log, change, field):
    job, first_ms = log.create(delay_ms=10_000)
    assert update(log, job, **change) == Changed(ChangeStatus.CHANGED, job, 2)
    assert getattr(log.machine.job(job), field) == change[field]
    assert scheduled(log, job) == [first_ms]
    assert update(log, job, **change) == Changed(ChangeStatus.UNCHANGED, job, 2)


def test_one_time_job_cannot_be_updated_once_claimed_or_finished(log):
    hold, token = log.claimed()
    assert update(log, hold[0], payload=b"\x01").status is ChangeStatus.BEGUN
    log.fail(hold, token)
    assert update(log, hold[0], delay_ms=0).status is ChangeStatus.BEGUN
    log.succeed(hold, log.claim_when_due(hold))
    assert update(log, hold[0], delay_ms=0).status is ChangeStatus.ENDED
    assert log.machine.job(hold[0]).version == 1


def test_duplicate_create_returns_the_current_execution_of_a_rescheduled_job(log):
    new = NewJob("q", b"", delay_ms=9_000, idempotency_key="k", fingerprint=b"f")
    (created,) = log.create_all(new)
    update(log, created.job, first_ms=log.now_ms + 50)
    (again,) = log.create_all(new)
    assert again.status is CreateStatus.DUPLICATE
    assert log.machine.execution(again.job, again.nominal_ms) is not None


# Versions


def test_conditional_job_update_applies_only_at_the_expected_version(log):
    job, _ = recurring(log)
    assert update(log, job, 2, priority=1) == Changed(ChangeStatus.OTHER_VERSION, job, 1)
    assert update(log, job, 1, priority=1) == Changed(ChangeStatus.CHANGED, job, 2)
    assert update(log, job, 1, priority=2) == Changed(ChangeStatus.OTHER_VERSION, job, 2)
    assert update(log, 1, priority=2).status is ChangeStatus.UNKNOWN


def test_schedule_advance_planned_for_an_earlier_job_version_is_stale(log):
    job, first_ms = recurring(log)
    update(log, job, timetable=EVERY_SECOND)
    stood_ms = log.machine.job(job).planned_ms
    update(log, job, timetable=EVERY_MINUTE)
    assert log.machine.job(job).planned_ms == stood_ms, "the same log time"
    assert advance(log, job, [first_ms], version=2) is AdvanceResult.STALE
    assert advance(log, job, [first_ms], version=3) is AdvanceResult.MOVED


# Recurring jobs


def test_schedule_update_replaces_the_pending_occurrence(log):
    job, first_ms = recurring(log)
    log.pass_ms(10)
    assert update(log, job, timetable=EVERY_SECOND) == Changed(ChangeStatus.CHANGED, job, 2)
    record = log.machine.job(job)
    assert scheduled(log, job) == []
    assert record.planned_ms == log.now_ms
    assert record in log.applied.touched
    assert advance(log, job, [log.now_ms + 990]) is AdvanceResult.MOVED
    assert scheduled(log, job) == [log.now_ms + 990]
    assert log.machine.execution(job, first_ms) is None
    assert (record.recurrence.made, record.recurrence.fired) == (1, 1)


def test_schedule_update_keeps_an_occurrence_that_is_already_due(log):
    job, first_ms = recurring(log, first_in_ms=0)
    log.pass_ms(5)
    update(log, job, timetable=EVERY_SECOND)
    assert scheduled(log, job) == [first_ms]
    assert log.machine.job(job).planned_ms == first_ms


def test_many_schedule_edits_leave_one_pending_occurrence_of_the_last_schedule(log):
    job, _ = recurring(log)
    for step in range(100):
        interval_ms = 1_000 + step
        update(log, job, timetable=Timetable((Every(interval_ms, 0),)))
        if step % 4 == 0:
            advance(log, job, [log.now_ms + interval_ms])
        log.pass_ms(10)
    advance(log, job, [log.now_ms + 77])
    assert scheduled(log, job) == [log.now_ms + 77]
    assert log.machine.job(job).timetable == Timetable((Every(1_099, 0),))


def test_payload_or_priority_update_keeps_the_pending_occurrence(log):
    job, first_ms = recurring(log)
    update(log, job, payload=b"\x02", priority=1)
    assert scheduled(log, job) == [first_ms]
    assert log.machine.execution(job, first_ms) in log.applied.touched, "its priority is new"


def test_started_occurrence_keeps_its_definition_after_a_job_update(log):
    job, _ = recurring(log, first_in_ms=0, payload=b"\x01", retry=RetryPolicy(2, 10, jitter_pct=0))
    first = (job, log.machine.job(job).planned_ms)
    advance(log, job, [first[1] + 1])
    second = (job, first[1] + 1)
    token = log.claim_when_due(first)
    update(log, job, payload=b"\x02", priority=1, timeout_ms=50, retry=RetryPolicy(9))
    began = definition_of(log.execution(first))
    assert (began.payload, began.priority, began.timeout_ms) == (b"\x01", 5, 0)
    assert (began.version, definition_of(log.execution(second)).version) == (1, 2)
    assert definition_of(log.execution(second)).payload == b"\x02"
    log.machine.load(list(log.machine.dump()))
    log.fail(first, token)
    assert definition_of(log.execution(first)).payload == b"\x01", "a retry, too"
    log.fail(first, log.claim_when_due(first))
    assert log.execution(first).state is ExecutionState.DEAD, "by the old policy of two attempts"
    update(log, job, payload=b"\x03")
    assert log.replay(first) is ItemResult.ACCEPTED
    assert definition_of(log.execution(first)).payload == b"\x01"
    log.succeed(first, log.claim_when_due(first))
    assert log.machine.job(job).recurrence.begun == {}


def test_retained_bytes_stay_consistent_after_a_payload_update(log):
    job, _ = recurring(log, first_in_ms=0, payload=b"\x01")
    done = (job, log.machine.job(job).planned_ms)
    advance(log, job, [done[1] + 1])
    dead = (job, done[1] + 1)
    log.succeed(done, log.claim_when_due(done))
    log.fail(dead, log.claim_when_due(dead), non_retryable=True)
    update(log, job, payload=b"longer than before")
    store = log.machine._store
    assert store.finished_bytes == sum(kept_bytes(one) for one in store.finished)
    assert store.dead_bytes == sum(kept_bytes(one) for one in store.dead)
    assert store.dead_bytes < store.finished_bytes


def test_schedule_update_unparks_the_job(log):
    job, first_ms = recurring(log)
    log.apply(ParkTimetables([(job, 1, "broken")]))
    assert update(log, job, timetable=EVERY_SECOND).status is ChangeStatus.CHANGED
    assert log.machine.job(job).recurrence.parked == ""
    assert len(log.machine.timetables) == 1
    assert scheduled(log, job) == []
    assert log.machine.execution(job, first_ms) is None


def test_schedule_update_keeps_the_job_paused(log):
    job, _ = recurring(log)
    log.apply(PauseJob(job))
    assert update(log, job, timetable=EVERY_SECOND).status is ChangeStatus.CHANGED
    assert log.machine.job(job).recurrence.paused_ms
    assert len(log.machine.timetables) == 0


def test_jitter_update_neither_loses_nor_repeats_an_occurrence(log):
    wide = Timetable((Every(60_000, 0),), jitter_ms=50_000)
    job, first_ms = recurring(log, first_in_ms=0, timetable=wide)
    offset_ms = jitter_offset(job, 50_000)
    assert offset_ms > 2
    log.now_ms = first_ms + offset_ms - 1
    update(log, job, timetable=EVERY_MINUTE)
    assert log.machine.job(job).planned_ms == first_ms - 1, (
        "its nominal time has come, but it was not due"
    )
    assert advance(log, job, [first_ms, first_ms + 60_000]) is AdvanceResult.MOVED
    assert scheduled(log, job) == [first_ms, first_ms + 60_000]
    update(log, job, timetable=wide)
    assert scheduled(log, job) == [first_ms]
    assert log.machine.job(job).planned_ms == first_ms, "that time has already fired"


@pytest.mark.parametrize(
    "change",
    [
        {"payload": bytes(MAX_PAYLOAD_BYTES + 1)},
        {"priority": 10},
        {"timeout_ms": 2**62},
        {"retry": RetryPolicy(0)},
        {"timetable": Timetable(())},
        {"timetable": Timetable((Every(0, 0),))},
        {"timetable": Timetable((Cron("x" * 257),))},
        {"timetable": Timetable((Cron("* * * * *"),), overlap="perhaps")},
        {"timetable": Timetable((Cron("* * * * *"),), catch_up="some")},
        {"timetable": Timetable((Cron("* * * * *"),), jitter_ms=-1)},
        {"timetable": Timetable((Cron("* * * * *"),), until_ms=MAX_TIME_MS + 1)},
        {"first_ms": MAX_TIME_MS + 1},
        {"delay_ms": 2**62},
    ],
    ids=str,
)
def test_invalid_job_update_changes_nothing(log, change):
    job, _ = recurring(log)
    before = log.machine.digest()
    assert update(log, job, **change) == Changed(ChangeStatus.INVALID, job, 1)
    log.machine._store.applied_index -= 1
    assert log.machine.digest() == before


def test_update_must_match_whether_the_job_is_one_time_or_recurring(log):
    one_shot, _ = log.create(delay_ms=9_000)
    job, _ = recurring(log)
    assert update(log, one_shot, timetable=EVERY_MINUTE).status is ChangeStatus.NOT_RECURRING
    assert update(log, job, delay_ms=0).status is ChangeStatus.RECURRING
    log.cancel((job, 0))
    assert update(log, job, priority=1).status is ChangeStatus.ENDED


# Names


def test_put_job_reports_created_changed_or_unchanged(log):
    created = put(log)
    assert created == Changed(ChangeStatus.CREATED, created.job, 1)
    assert log.machine.named("nightly").id == created.job
    assert put(log) == Changed(ChangeStatus.UNCHANGED, created.job, 1)
    assert put(log, payload=b"\x05") == Changed(ChangeStatus.CHANGED, created.job, 2)
    assert put(log, timetable=EVERY_SECOND) == Changed(ChangeStatus.CHANGED, created.job, 3)
    assert log.machine.job(created.job).payload == b"\xc0", "a put gives the whole definition"
    assert put(log, "other").job != created.job


def test_put_after_cancel_creates_a_job_with_a_new_id(log):
    first = put(log)
    hold = (first.job, log.machine.job(first.job).planned_ms)
    log.now_ms = hold[1]
    log.claim_when_due(hold)
    log.cancel(hold)
    assert log.machine.named("nightly") is None
    second = put(log)
    assert (second.status, second.version) == (ChangeStatus.CREATED, 1)
    assert second.job != first.job
    assert log.machine.job(first.job).state is JobState.CANCELLED
    log.machine.load(list(log.machine.dump()))
    assert log.machine.named("nightly").id == second.job


def test_a_put_does_not_move_a_job_to_another_queue(log):
    job = put(log).job
    assert put(log, queue="other") == Changed(ChangeStatus.FIXED, job, 1)
    assert put(log, partition_key="p") == Changed(ChangeStatus.FIXED, job, 1)


def test_invalid_or_over_capacity_put_returns_the_reason(log):
    assert put(log, name="").status is ChangeStatus.INVALID
    assert put(log, name="x" * 201).status is ChangeStatus.INVALID
    assert put(log, timetable=None).status is ChangeStatus.INVALID
    assert put(log, idempotency_key="k").status is ChangeStatus.INVALID
    assert put(log, timetable=Timetable(())).status is ChangeStatus.INVALID
    log.settings(max_pending=0)
    assert put(log).status is ChangeStatus.FULL
