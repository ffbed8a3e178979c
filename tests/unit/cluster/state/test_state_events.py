"""The events of an entry: each transition once, in order, and the same on every node."""

from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.events import RETRY, EventKind
from timeball.cluster.state.model.records import ExecutionState, OutcomeKind
from timeball.cluster.state.schema.definitions import Every, Timetable
from timeball.cluster.state.schema.operations import (
    Advance,
    AdvanceTimetables,
    CancelJobs,
    Change,
    Lead,
    NewJob,
    OccurrenceOutcome,
    PauseJob,
    PurgeDead,
    PutJob,
    Replay,
    ResumeJob,
    TriggerJob,
    UpdateJob,
    encode_entry,
)
from timeball.cluster.state.schema.settings import ClusterSettings


def event_names(log):
    """The names of the latest entry's events."""
    return [EventKind(one[0]).name for one in log.applied.events]


def test_claim_start_and_success_each_emit_one_event(log):
    hold, token = log.claimed()
    (leased,) = log.applied.events
    assert leased == (
        *(EventKind.LEASED, ExecutionState.LEASED, "mail", hold[0], hold[1]),
        *(token, 1, hold[1], "w1", ""),
    )
    log.start(hold, token)
    assert event_names(log) == ["STARTED"]
    log.succeed(hold, token)
    assert event_names(log) == ["SUCCEEDED"]
    assert log.applied.events[0][1] == ExecutionState.SUCCEEDED


def test_duplicate_or_stale_completion_emits_no_event(log):
    hold, token = log.claimed()
    log.succeed(hold, token)
    log.succeed(hold, token)
    assert event_names(log) == []
    log.succeed(hold, token + 1)
    assert event_names(log) == []


def test_failure_events_carry_the_error_and_the_resulting_state(log):
    hold, token = log.claimed()
    log.fail(hold, token, error_type="Boom")
    (failed,) = log.applied.events
    assert (failed[0], failed[1], failed[8]) == (EventKind.FAILED, RETRY, "Boom")
    assert failed[7] == log.machine.execution(*hold).due_ms
    log.pass_ms(60_000)
    (token,) = log.claim(hold)
    log.fail(hold, token, error_type="Worse", non_retryable=True)
    (died,) = log.applied.events
    assert (died[1], died[6]) == (ExecutionState.DEAD, 2)
    assert died[8:] == ("Worse", "non_retryable")
    log.apply(Replay([(*hold, 0)]))
    (replayed,) = log.applied.events
    assert replayed[:2] == (EventKind.REPLAYED, ExecutionState.SCHEDULED)


def test_release_expiry_and_cancel_emit_their_events(log):
    hold, token = log.claimed()
    log.release(hold, token)
    assert log.applied.events[0][:2] == (EventKind.RELEASED, ExecutionState.SCHEDULED)
    (token,) = log.claim(hold)
    log.expire(hold, token)
    assert log.applied.events[0][:2] == (EventKind.EXPIRED, RETRY)
    log.pass_ms(60_000)
    (token,) = log.claim(hold)
    log.apply(CancelJobs([hold[0]]))
    assert event_names(log) == ["JOB_CANCELLED", "CANCEL_REQUESTED"]
    log.apply(CancelJobs([hold[0]]))
    assert event_names(log) == []
    log.release(hold, token)
    assert log.applied.events[0][:2] == (EventKind.RELEASED, ExecutionState.CANCELLED)


def test_purge_event_says_whether_a_request_or_retention_caused_it(log):
    holds = []
    for _ in range(2):
        hold, token = log.claimed()
        log.fail(hold, token, non_retryable=True)
        holds.append(hold)
    log.apply(PurgeDead([(*holds[0], 0)]))
    assert [(one[0], one[9]) for one in log.applied.events] == [(EventKind.PURGED, "requested")]
    log.settings(keep_dead=0)
    assert [(one[0], one[9]) for one in log.applied.events] == [(EventKind.PURGED, "retention")]


def recurring(log, **timetable):
    new = NewJob(
        "mail", b"\xc0", log.now_ms + 1_000, timetable=Timetable((Every(1_000, 0),), **timetable)
    )
    (changed,) = log.apply(PutJob("nightly", new))
    return log.machine.job(changed.job)


def test_recurring_job_lifecycle_emits_job_and_execution_events(log):
    job = recurring(log)
    assert event_names(log) == ["JOB_CREATED", "CREATED"]
    assert log.applied.events[0][8] == "nightly"
    log.apply(PauseJob(job.id, "holiday"))
    assert event_names(log) == ["WITHDRAWN", "JOB_PAUSED"]
    assert log.applied.events[1][9] == "holiday"
    log.apply(PauseJob(job.id, "holiday"))
    assert event_names(log) == []
    log.apply(ResumeJob(job.id))
    assert event_names(log) == ["JOB_RESUMED"]
    log.apply(UpdateJob(job.id, 0, Change(payload=b"\x01")))
    assert event_names(log) == ["JOB_UPDATED"]
    assert log.applied.events[0][6] == 2
    log.apply(TriggerJob(job.id, ""))
    assert event_names(log) == ["CREATED"]
    log.apply(CancelJobs([job.id]))
    assert event_names(log) == ["JOB_CANCELLED", "CANCELLED"]


def test_missed_nominal_times_emit_one_event_with_their_count(log):
    job = recurring(log)
    planned = job.planned_ms
    log.pass_ms(60_000)
    outcome = OccurrenceOutcome(planned + 1_000, planned + 9_000, 9, OutcomeKind.MISSED, "catch_up")
    log.apply(
        AdvanceTimetables([Advance(job.id, 1, planned, [], planned + 9_000, [outcome], ended=True)])
    )
    assert event_names(log) == ["JOB_MISSED"]
    missed = log.applied.events[0]
    assert (missed[4], missed[6], missed[7], missed[9]) == (
        *(planned + 9_000, 9, planned + 1_000),
        "catch_up",
    )
    hold = (job.id, planned)
    (token,) = log.claim(hold)
    log.fail(hold, token, non_retryable=True)
    assert event_names(log) == ["FAILED", "JOB_COMPLETED"]
    log.apply(Replay([(*hold, 0)]))
    assert event_names(log) == ["JOB_REOPENED", "REPLAYED"]


def test_rescheduling_a_job_emits_withdrawn_created_and_updated_events(log):
    hold = log.create(first_ms=log.now_ms + 5_000)
    log.apply(UpdateJob(hold[0], 0, Change(first_ms=log.now_ms + 9_000)))
    assert event_names(log) == ["WITHDRAWN", "CREATED", "JOB_UPDATED"]
    assert [one[4] - log.now_ms for one in [*log.applied.events][:2]] == [5_000, 9_000]


def test_applied_entry_reports_the_index_of_the_previous_one(log):
    log.create()
    assert log.applied.previous == log.index - 1
    log.index += 5  # entries of consensus itself
    log.create()
    assert log.applied.previous == log.index - 6
    machine = StateMachine()
    machine.load(list(log.machine.dump()))
    applied = machine.apply(
        log.index + 3, encode_entry(log.now_ms, [Lead("n1", ClusterSettings())])
    )
    assert applied.previous == log.index
