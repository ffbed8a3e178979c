"""Recurring jobs in the state machine: advancing, overlap, pause, trigger and backfill."""

from collections import Counter

import pytest

from timeball.cluster.state.indexes.dedup import RememberedRequest
from timeball.cluster.state.model.backoff import jitter_offset
from timeball.cluster.state.model.records import ExecutionState, JobState, Origin, OutcomeKind
from timeball.cluster.state.model.timetables import waits
from timeball.cluster.state.schema.bounds import HISTORY_KEPT
from timeball.cluster.state.schema.definitions import At, Cron, Every, Timetable
from timeball.cluster.state.schema.feature_levels import DISTINCT_TRIGGERS, PUNCTUAL_TIMERS
from timeball.cluster.state.schema.operations import (
    Advance,
    AdvanceTimetables,
    BackfillJob,
    CancelJobs,
    Change,
    NewJob,
    OccurrenceOutcome,
    ParkTimetables,
    PauseJob,
    PutJob,
    RaiseLevel,
    ResumeJob,
    TriggerJob,
    UpdateJob,
)
from timeball.cluster.state.schema.results import (
    AdvanceResult,
    Backfilled,
    ChangeStatus,
    ItemResult,
    Triggered,
    TriggerStatus,
)

MINUTELY = Timetable((Cron("* * * * *"),))
MINUTE_MS = 60_000


def recurring(log, first_in_ms=1_000, timetable=MINUTELY, **rest):
    return log.create(timetable=timetable, first_ms=log.now_ms + first_in_ms, **rest)


def with_overlap(overlap, **rest):
    return Timetable((Cron("* * * * *"),), overlap=overlap, **rest)


def advance(log, job, after_ms, nominals, planned_ms=None, version=1, **rest):
    planned_ms = nominals[-1] if planned_ms is None else planned_ms
    item = Advance(job, version, after_ms, nominals, planned_ms, **rest)
    return log.apply(AdvanceTimetables([item]))[0][0] is AdvanceResult.MOVED


def come_due(log, job):
    """Let the planned occurrence come due, and the next be planned a minute later."""
    record = log.machine.job(job)
    log.now_ms = record.next_advance_ms
    planned_ms = record.planned_ms
    assert advance(log, job, planned_ms, [planned_ms + MINUTE_MS], version=record.version)
    return job, planned_ms


def states(log, job):
    return [one.state.name.lower() for one in log.machine.executions_of(log.machine.job(job))]


def reasons(log, job):
    return [one.reason for one in log.machine.executions_of(log.machine.job(job))]


def totals(log, job):
    found = log.machine.job(job).recurrence
    return found.made, found.fired, found.coalesced, found.skipped, found.missed


# Advancing


def test_new_recurring_job_is_planned_up_to_its_first_occurrence(log):
    job, first_ms = recurring(log)
    record = log.machine.job(job)
    assert record.planned_ms == first_ms
    assert log.machine.timetables.items(log.machine.timetables.first()) == [record]
    assert record in log.applied.touched


def test_schedule_advance_creates_the_next_occurrences_and_moves_the_planned_time(log):
    job, first_ms = recurring(log)
    assert advance(
        log,
        job,
        first_ms,
        [first_ms + 1, first_ms + 2],
        first_ms + 5,
        outcomes=[OccurrenceOutcome(first_ms + 3, first_ms + 5, 2, OutcomeKind.MISSED, "window")],
    )
    record = log.machine.job(job)
    assert record.planned_ms == first_ms + 5
    assert record.recurrence.missed == log.machine.counters.missed == 2
    nominals = [execution.nominal_ms for execution in log.machine.executions_of(record)]
    assert nominals == [first_ms, first_ms + 1, first_ms + 2]
    assert record in log.applied.touched


def test_repeated_schedule_advance_has_no_effect(log):
    job, first_ms = recurring(log)
    assert advance(log, job, first_ms, [first_ms + 60_000])
    before = log.machine.job(job).planned_ms
    assert not advance(log, job, first_ms, [first_ms + 60_000])
    assert not advance(
        log,
        job,
        first_ms,
        [first_ms + 30_000],
        outcomes=[OccurrenceOutcome(1, 2, 3, OutcomeKind.COALESCED)],
    )
    record = log.machine.job(job)
    assert (record.planned_ms, record.recurrence.coalesced) == (before, 0)
    assert len(log.machine.executions_of(record)) == 2


def test_stale_schedule_advance_does_not_block_others_in_its_batch(log):
    job, first_ms = recurring(log)
    other, other_ms = recurring(log)
    items = [
        Advance(job, 1, first_ms - 1, [first_ms + 1], first_ms + 1),
        Advance(other, 1, other_ms, [other_ms + 1], other_ms + 1),
        Advance(1, 1, 1, [2], 2),
    ]
    assert log.apply(AdvanceTimetables(items)) == [
        [AdvanceResult.STALE, AdvanceResult.MOVED, AdvanceResult.STALE]
    ]


@pytest.mark.parametrize(
    "invalid",
    [
        {"nominals": [0]},
        {"nominals": [1, 1]},
        {"nominals": [2, 1]},
        {"nominals": [5], "planned": 4},
        {"nominals": [], "planned": 0},
        {"nominals": [], "planned": -1},
        {"nominals": [1], "planned": 2**62},
        {
            "nominals": [1],
            "planned": 1,
            "outcomes": [OccurrenceOutcome(1, 2, -1, OutcomeKind.MISSED)],
        },
        {
            "nominals": [1],
            "planned": 1,
            "outcomes": [OccurrenceOutcome(1, 2, 2**62, OutcomeKind.MISSED)],
        },
        {
            "nominals": [1],
            "planned": 1,
            "outcomes": [OccurrenceOutcome(2, 1, 1, OutcomeKind.MISSED)],
        },
        {
            "nominals": [1],
            "planned": 1,
            "outcomes": [OccurrenceOutcome(1, 2, 1, OutcomeKind.FIRED)],
        },
        {
            "nominals": [1],
            "planned": 1,
            "outcomes": [OccurrenceOutcome(1, 2, 1, OutcomeKind.SKIPPED, "x" * 501)],
        },
        {
            "nominals": [1],
            "planned": 1,
            "outcomes": [OccurrenceOutcome(1, 2, 1, OutcomeKind.MISSED)] * 9,
        },
        {"nominals": [1], "planned": 1, "pending": OccurrenceOutcome(1, 1, 1, OutcomeKind.FIRED)},
        {"nominals": [1], "planned": 1, "caught_up": 3},
        {"nominals": [1], "planned": 1, "caught_up": -1},
        {"nominals": list(range(1, 1_002)), "planned": 2_000},
    ],
    ids=str,
)
def test_invalid_schedule_advance_changes_nothing(log, invalid):
    job, first_ms = recurring(log)
    nominals = [first_ms + step for step in invalid["nominals"]]
    planned_ms = first_ms + invalid.get("planned", 10)
    rest = {name: invalid[name] for name in ("outcomes", "pending", "caught_up") if name in invalid}
    item = Advance(job, 1, first_ms, nominals, planned_ms, **rest)
    assert log.apply(AdvanceTimetables([item])) == [[AdvanceResult.INVALID]]
    record = log.machine.job(job).recurrence
    assert (record.planned_ms, record.coalesced, record.missed) == (first_ms, 0, 0)
    assert len(log.machine.executions_of(log.machine.job(job))) == 1


def test_advancing_a_one_time_job_is_rejected(log):
    job, nominal_ms = log.create()
    assert not advance(log, job, nominal_ms, [nominal_ms + 1])


def test_recurring_job_completes_when_its_schedule_and_all_runs_have_ended(log):
    hold = recurring(log, first_in_ms=0, timetable=Timetable((Every(1_000, 0),)))
    job, first_ms = hold
    record = log.machine.job(job)
    log.succeed(hold, log.claim_when_due(hold))
    assert record.state is JobState.ACTIVE
    assert advance(log, job, first_ms, [first_ms + 1_000], ended=True)
    assert record.state is JobState.ACTIVE
    assert len(log.machine.timetables) == 0
    last = (job, first_ms + 1_000)
    log.fail(last, log.claim_when_due(last), non_retryable=True)
    assert record.state is JobState.COMPLETED
    assert log.replay(last) is ItemResult.ACCEPTED
    assert record.state is JobState.ACTIVE
    log.succeed(last, log.claim_when_due(last))
    assert record.state is JobState.COMPLETED


def test_ending_a_schedule_without_active_runs_completes_its_job(log):
    hold = recurring(log, first_in_ms=0)
    log.succeed(hold, log.claim_when_due(hold))
    assert advance(log, *hold, [], planned_ms=hold[1], ended=True)
    assert log.machine.job(hold[0]).state is JobState.COMPLETED


# Outcomes


def test_occurrence_dropped_by_catch_up_is_skipped_with_its_reason(log):
    job, first_ms = recurring(log)
    log.pass_ms(10 * MINUTE_MS)
    later_ms = first_ms + 10 * MINUTE_MS
    outcome = OccurrenceOutcome(first_ms, first_ms, 1, OutcomeKind.MISSED, "catch_up none")
    rest = OccurrenceOutcome(first_ms + 1, later_ms - 1, 9, OutcomeKind.MISSED, "catch_up none")
    assert advance(log, job, first_ms, [later_ms], pending=outcome, outcomes=[rest])
    assert states(log, job) == ["skipped", "scheduled"]
    assert reasons(log, job) == ["missed:catch_up none", ""]
    assert totals(log, job) == (1, 1, 0, 0, 10)
    assert log.machine.counters.missed == 10
    assert log.machine.queues["mail"].skipped == 1


def test_catch_up_does_not_withdraw_a_leased_occurrence(log):
    job, first_ms = recurring(log, first_in_ms=0)
    token = log.claim_when_due((job, first_ms))
    outcome = OccurrenceOutcome(first_ms, first_ms, 1, OutcomeKind.COALESCED, "catch_up one")
    assert advance(log, job, first_ms, [first_ms + MINUTE_MS], pending=outcome)
    assert totals(log, job) == (2, 2, 0, 0, 0)
    assert log.succeed((job, first_ms), token) is ItemResult.ACCEPTED


def test_schedule_history_merges_adjacent_equal_outcomes_and_drops_the_oldest(log):
    job, at_ms = recurring(log, first_in_ms=0)
    recurrence = log.machine.job(job).recurrence
    for step in range(2 * HISTORY_KEPT):
        outcomes = [
            OccurrenceOutcome(at_ms + 1, at_ms + 2, 2, OutcomeKind.MISSED, "limit"),
            OccurrenceOutcome(at_ms + 3, at_ms + 3, 1, OutcomeKind.MISSED, "limit"),
            OccurrenceOutcome(at_ms + 4, at_ms + 4, 1, OutcomeKind.COALESCED, "catch_up one"),
        ]
        assert advance(log, job, at_ms, [], at_ms + 5, outcomes=outcomes), step
        at_ms += 5
    assert len(recurrence.history) == HISTORY_KEPT
    assert recurrence.history[-2:] == [
        OccurrenceOutcome(at_ms - 4, at_ms - 2, 3, OutcomeKind.MISSED, "limit"),
        OccurrenceOutcome(at_ms - 1, at_ms - 1, 1, OutcomeKind.COALESCED, "catch_up one"),
    ]
    assert (recurrence.missed, recurrence.coalesced) == (6 * HISTORY_KEPT, 2 * HISTORY_KEPT)


def test_occurrences_deleted_by_retention_are_summarised_in_the_schedule_history(log):
    log.settings(keep_finished=0)
    job, _ = recurring(log, first_in_ms=0)
    for _ in range(3):
        hold = come_due(log, job)
        log.succeed(hold, log.claim_when_due(hold))
    log.apply()
    last_ms = hold[1]
    assert states(log, job) == ["scheduled"]
    assert log.machine.job(job).recurrence.history == [
        OccurrenceOutcome(last_ms - 2 * MINUTE_MS, last_ms, 3, OutcomeKind.FIRED, "succeeded")
    ]


def test_triggered_run_leaves_no_entry_in_the_schedule_history(log):
    log.settings(keep_finished=0)
    job, _ = recurring(log, first_in_ms=MINUTE_MS)
    ((status, nominal_ms),) = [fields(log.apply(TriggerJob(job))[0])]
    log.succeed((job, nominal_ms), log.claim_when_due((job, nominal_ms)))
    log.apply()
    recurrence = log.machine.job(job).recurrence
    assert status is TriggerStatus.CREATED
    assert (recurrence.history, recurrence.asked) == ([], {})


def test_triggers_get_other_ids_while_log_time_stands_still(log):
    log.apply(RaiseLevel(1, DISTINCT_TRIGGERS))
    log.settings(keep_finished=0)
    job, _ = recurring(log, first_in_ms=MINUTE_MS)
    log.now_ms -= MINUTE_MS
    first = job, log.apply(TriggerJob(job))[0].nominal_ms
    log.succeed(first, log.claim(first)[0])
    log.apply()
    assert log.machine.execution(*first) is None
    assert log.apply(TriggerJob(job))[0].nominal_ms > first[1]


def fields(verdict):
    return verdict.status, verdict.nominal_ms


# The catch-up budget


def test_catch_up_runs_use_a_budget_that_refills_with_log_time(log):
    log.settings(catch_up_per_s=2)
    job, at_ms = recurring(log, first_in_ms=0)
    budget = log.machine.catch_up_budget
    assert budget(log.now_ms) == 20
    assert advance(log, job, at_ms, [at_ms + step for step in range(1, 16)], caught_up=15)
    assert budget(log.now_ms) == 5
    item = Advance(job, 1, at_ms + 15, [at_ms + 16], at_ms + 16, caught_up=1)
    many = list(range(at_ms + 16, at_ms + 22))
    six = Advance(job, 1, at_ms + 15, many, at_ms + 21, caught_up=6)
    assert log.apply(AdvanceTimetables([six])) == [[AdvanceResult.NO_BUDGET]]
    assert log.machine.job(job).planned_ms == at_ms + 15
    assert log.apply(AdvanceTimetables([item])) == [[AdvanceResult.MOVED]]
    assert budget(log.now_ms) == 4
    assert budget(log.now_ms + 499) == 4
    assert budget(log.now_ms + 500) == 5
    assert budget(log.now_ms + 60_000) == 20
    assert log.machine.counters.caught_up == 16


def test_catch_up_rate_of_zero_means_unlimited(log):
    log.settings(catch_up_per_s=0)
    job, at_ms = recurring(log, first_in_ms=0)
    assert advance(log, job, at_ms, list(range(at_ms + 1, at_ms + 1_001)), caught_up=1_000)
    assert log.machine.catch_up_budget(log.now_ms) >= 1_000


# Overlap


def test_overlap_allow_leases_occurrences_concurrently(log):
    job, _ = recurring(log, first_in_ms=0)
    holds = [come_due(log, job) for _ in range(3)]
    assert all(log.claim(*holds))


@pytest.mark.parametrize("overlap", ["skip", "buffer_one", "cancel_running"])
def test_exclusive_overlap_policies_never_lease_two_occurrences_at_once(log, overlap):
    job, _ = recurring(log, first_in_ms=0, timetable=with_overlap(overlap))
    first = come_due(log, job)
    assert log.claim(first) != [0]
    second = come_due(log, job)
    assert log.claim(second) == [0]
    ahead = (job, log.machine.job(job).planned_ms)
    log.now_ms = ahead[1]
    assert log.claim(ahead) == [0]


def test_overlap_skip_skips_occurrences_while_another_is_active(log):
    job, _ = recurring(log, first_in_ms=0, timetable=with_overlap("skip"))
    first = come_due(log, job)
    token = log.claim_when_due(first)
    come_due(log, job)
    come_due(log, job)
    assert states(log, job) == ["leased", "skipped", "skipped", "scheduled"]
    assert reasons(log, job)[1] == "skipped:overlap"
    assert totals(log, job) == (4, 2, 0, 2, 0)
    log.succeed(first, token)
    fourth = come_due(log, job)
    assert log.claim(fourth) != [0]


def test_overlap_skip_treats_a_due_unclaimed_occurrence_as_active(log):
    job, _ = recurring(log, first_in_ms=0, timetable=with_overlap("skip"))
    come_due(log, job)
    come_due(log, job)
    assert states(log, job) == ["scheduled", "skipped", "scheduled"]


@pytest.mark.parametrize("end", ["success", "death", "expiry", "cancel"])
def test_overlap_slot_is_freed_however_the_active_run_ends(log, end):
    job, _ = recurring(log, first_in_ms=0, timetable=with_overlap("buffer_one"))
    first = come_due(log, job)
    token = log.claim_when_due(first)
    second = come_due(log, job)
    if end == "success":
        log.succeed(first, token)
    elif end == "death":
        log.fail(first, token, non_retryable=True)
    elif end == "expiry":
        for attempt in range(3):
            assert log.expire(first, token) is ItemResult.ACCEPTED
            if attempt < 2:
                assert log.claim(second) == [0]
                token = log.claim_when_due(first)
    else:
        assert log.cancel(first)
        assert log.release(first, token) is ItemResult.ACCEPTED
        assert states(log, job) == ["cancelled"] * 3
        return
    assert log.execution(second) in log.applied.touched, "it must be made ready now"
    assert log.claim(second) != [0]


def test_occurrence_waiting_for_a_retry_keeps_the_overlap_slot(log):
    job, _ = recurring(log, first_in_ms=0, timetable=with_overlap("skip"))
    first = come_due(log, job)
    log.fail(first, log.claim_when_due(first), retry_after_ms=10 * MINUTE_MS)
    come_due(log, job)
    assert states(log, job) == ["scheduled", "skipped", "scheduled"]


def test_overlap_buffer_one_keeps_one_waiting_occurrence_and_skips_the_rest(log):
    job, _ = recurring(log, first_in_ms=0, timetable=with_overlap("buffer_one"))
    first = come_due(log, job)
    token = log.claim_when_due(first)
    second = come_due(log, job)
    come_due(log, job)
    assert states(log, job) == ["leased", "scheduled", "skipped", "scheduled"]
    log.succeed(first, token)
    assert log.claim(second) != [0]
    come_due(log, job)
    assert states(log, job) == ["succeeded", "leased", "skipped", "scheduled", "scheduled"]


@pytest.mark.parametrize("overlap", ["skip", "buffer_one", "cancel_running"])
@pytest.mark.parametrize(("level", "late"), [(8, "skipped"), (7, "scheduled")])
def test_late_occurrence_yields_to_a_run_that_was_triggered_meanwhile(log, overlap, level, late):
    log.apply(RaiseLevel(1, level))
    first = job, first_ms = recurring(log, first_in_ms=0, timetable=with_overlap(overlap))
    token = log.claim_when_due(first)
    if overlap == "skip":
        log.succeed(first, token)
    log.pass_ms(MINUTE_MS + 1_000)
    assert log.apply(TriggerJob(job))[0].status is TriggerStatus.CREATED
    assert advance(log, job, first_ms, [first_ms + MINUTE_MS, first_ms + 2 * MINUTE_MS])
    assert states(log, job)[1:] == [late, "scheduled", "scheduled"]


@pytest.mark.parametrize(("level", "fired", "skipped"), [(8, 2, 1), (7, 3, 0)])
def test_skipped_trigger_at_a_nominal_time_counts_as_skipped(log, level, fired, skipped):
    log.apply(RaiseLevel(1, level))
    first = job, first_ms = recurring(log, first_in_ms=0, timetable=with_overlap("skip"))
    log.claim_when_due(first)
    log.now_ms = first_ms + MINUTE_MS
    assert log.apply(TriggerJob(job))[0].status is TriggerStatus.SKIPPED
    assert advance(log, job, first_ms, [first_ms + MINUTE_MS, first_ms + 2 * MINUTE_MS])
    assert totals(log, job) == (3, fired, 0, skipped, 0)


def test_overlap_cancel_running_requests_a_cancel_and_keeps_the_newest_waiting(log):
    job, _ = recurring(log, first_in_ms=0, timetable=with_overlap("cancel_running"))
    first = come_due(log, job)
    token = log.claim_when_due(first)
    come_due(log, job)
    assert log.execution(first).cancel_requested
    assert log.execution(first) in log.applied.touched
    third = come_due(log, job)
    assert states(log, job) == ["leased", "skipped", "scheduled", "scheduled"]
    assert reasons(log, job)[1] == "skipped:superseded"
    assert log.fail(first, token) is ItemResult.ACCEPTED
    assert log.execution(first).state is ExecutionState.CANCELLED
    assert log.claim(third) != [0]


def test_overlap_cancel_running_cancels_an_occurrence_in_retry_backoff(log):
    job, _ = recurring(log, first_in_ms=0, timetable=with_overlap("cancel_running"))
    first = come_due(log, job)
    log.fail(first, log.claim_when_due(first), retry_after_ms=10 * MINUTE_MS)
    second = come_due(log, job)
    assert states(log, job) == ["cancelled", "scheduled", "scheduled"]
    assert log.claim(second) != [0]


def test_overlap_policy_holds_after_a_snapshot_restore(log):
    job, _ = recurring(log, first_in_ms=0, timetable=with_overlap("buffer_one"))
    first = come_due(log, job)
    token = log.claim_when_due(first)
    second = come_due(log, job)
    log.machine.load(list(log.machine.dump()))
    assert log.claim(second) == [0]
    come_due(log, job)
    assert states(log, job) == ["leased", "scheduled", "skipped", "scheduled"]
    log.succeed(first, token)
    assert log.claim(second) != [0]


def test_replayed_occurrence_runs_before_buffered_ones(log):
    job, _ = recurring(log, first_in_ms=0, timetable=with_overlap("buffer_one"))
    first = come_due(log, job)
    log.fail(first, log.claim_when_due(first), non_retryable=True)
    second = come_due(log, job)
    assert log.replay(first) is ItemResult.ACCEPTED
    assert log.claim(second) == [0]
    token = log.claim_when_due(first)
    log.succeed(first, token)
    assert log.claim(second) != [0]


# Jitter


def test_jitter_shifts_all_occurrences_of_a_job_by_the_same_offset(log):
    jobs = [
        recurring(log, timetable=Timetable((Cron("* * * * *"),), jitter_ms=30_000))
        for _ in range(40)
    ]
    offsets = set()
    for job, first_ms in jobs:
        offset_ms = jitter_offset(job, 30_000)
        assert 0 <= offset_ms <= 30_000
        offsets.add(offset_ms)
        assert log.execution((job, first_ms)).due_ms == first_ms + offset_ms
        assert log.machine.job(job).next_advance_ms == first_ms + offset_ms
    assert len(offsets) > 30
    job, first_ms = jobs[0]
    come_due(log, job)
    following = log.execution((job, first_ms + MINUTE_MS))
    assert following.due_ms - following.nominal_ms == jitter_offset(job, 30_000)
    assert jitter_offset(job, 0) == 0


# Pause and resume


def pause(log, job, reason=""):
    return log.apply(PauseJob(job, reason))[0].status


def resume(log, job, catch_up=False):
    return log.apply(ResumeJob(job, catch_up))[0].status


def test_pause_and_resume_with_wide_jitter_plan_no_time_before_job_creation(log):
    made_ms = log.now_ms
    job, _ = recurring(log, timetable=with_overlap("allow", jitter_ms=86_400_000))
    record = log.machine.job(job)
    assert record.next_advance_ms - record.planned_ms > MINUTE_MS, "the offset of this job"
    log.pass_ms(10)
    assert pause(log, job) is ChangeStatus.CHANGED
    assert resume(log, job) is ChangeStatus.CHANGED
    assert record.planned_ms == made_ms, "the next time is one after it"


def test_pause_withdraws_future_occurrences_and_keeps_due_ones(log):
    job, _ = recurring(log, first_in_ms=0)
    due = come_due(log, job)
    log.pass_ms(10)
    assert pause(log, job, "maintenance") is ChangeStatus.CHANGED
    record = log.machine.job(job)
    assert states(log, job) == ["scheduled"]
    assert (record.recurrence.paused_ms, record.recurrence.pause_reason) == (
        log.now_ms,
        "maintenance",
    )
    assert record.planned_ms == log.now_ms
    assert len(log.machine.timetables) == 0
    assert totals(log, job) == (1, 1, 0, 0, 0)
    assert log.machine.counters.withdrawn == 1
    assert log.claim(due) != [0]
    assert pause(log, job) is ChangeStatus.UNCHANGED
    assert not advance(log, job, record.planned_ms, [record.planned_ms + 1])


def test_pause_before_the_first_run_resets_the_planned_time_to_the_creation_time(log):
    wide = Timetable(MINUTELY.rules, jitter_ms=86_400_000)
    job, first_ms = recurring(log, first_in_ms=10, timetable=wide)
    assert jitter_offset(job, 86_400_000) > 60_000
    created_ms = log.now_ms
    log.pass_ms(60_000)
    pause(log, job)
    assert states(log, job) == []
    assert log.machine.job(job).planned_ms == created_ms < first_ms


def test_resume_skips_the_paused_period_unless_catch_up_is_requested(log):
    job, _ = recurring(log)
    pause(log, job)
    log.pass_ms(90_000)
    assert resume(log, job) is ChangeStatus.CHANGED
    record = log.machine.job(job)
    assert (record.recurrence.skip_to_ms, record.recurrence.paused_ms) == (log.now_ms, 0)
    assert log.machine.timetables.items(log.machine.timetables.first()) == [record]
    assert record in log.applied.touched
    assert resume(log, job) is ChangeStatus.UNCHANGED
    pause(log, job)
    log.pass_ms(5)
    before = record.recurrence.skip_to_ms
    resume(log, job, catch_up=True)
    assert record.recurrence.skip_to_ms == before


def test_pause_and_resume_do_not_repeat_a_nominal_time(log):
    job, first_ms = recurring(log, first_in_ms=0)
    come_due(log, job)
    pause(log, job)
    record = log.machine.job(job)
    assert record.planned_ms >= first_ms
    resume(log, job)
    assert record.planned_ms >= first_ms


def test_dead_letter_pauses_a_schedule_with_pause_on_failure(log):
    timetable = Timetable((Cron("* * * * *"),), pause_on_failure=True)
    job, _ = recurring(log, first_in_ms=0, timetable=timetable)
    hold = come_due(log, job)
    log.fail(hold, log.claim_when_due(hold), non_retryable=True)
    recurrence = log.machine.job(job).recurrence
    assert (recurrence.paused_ms, recurrence.pause_reason) == (log.now_ms, "failure")
    assert states(log, job) == ["dead"]
    other, _ = recurring(log, first_in_ms=0)
    hold = come_due(log, other)
    log.fail(hold, log.claim_when_due(hold), non_retryable=True)
    assert not log.machine.job(other).recurrence.paused_ms


def test_only_an_active_recurring_job_can_be_paused_or_resumed(log):
    one_shot, _ = log.create()
    assert pause(log, one_shot) is ChangeStatus.NOT_RECURRING
    assert pause(log, 1) is ChangeStatus.UNKNOWN
    job, _ = recurring(log)
    log.cancel((job, 0))
    assert pause(log, job) is ChangeStatus.ENDED
    assert resume(log, job) is ChangeStatus.ENDED


def test_cancelled_paused_job_is_deleted_by_retention(log):
    log.settings(keep_finished=0)
    job, _ = recurring(log)
    pause(log, job)
    log.cancel((job, 0))
    log.apply()
    assert log.machine.job(job) is None


# Parking


def test_parked_schedule_stops_with_its_reason_until_it_is_resumed(log):
    job, first_ms = recurring(log)
    other, _ = recurring(log)
    verdict = log.apply(
        ParkTimetables([(job, 2, "stale"), (job, 1, "next is not later"), (1, 1, "")])
    )
    assert verdict == [[False, True, False]]
    record = log.machine.job(job)
    assert record.recurrence.parked == "next is not later"
    assert [one.id for _, jobs in log.machine.timetables.upto(2**62) for one in jobs] == [other]
    assert not advance(log, job, first_ms, [first_ms + 1])
    assert log.claim((job, first_ms)) == [0], "not due yet"
    assert log.apply(ParkTimetables([(job, 1, "again")])) == [[False]]
    assert resume(log, job) is ChangeStatus.CHANGED
    assert (record.recurrence.parked, record.recurrence.skip_to_ms) == ("", 0)
    assert advance(log, job, first_ms, [first_ms + 1])


def test_paused_and_parked_schedule_counts_stay_right_through_changes_and_restores(log):
    first, second, third = (recurring(log)[0] for _ in range(3))

    def counted():
        before = log.machine.paused_timetables, log.machine.parked_timetables
        log.machine.load(list(log.machine.dump()))
        after = log.machine.paused_timetables, log.machine.parked_timetables
        assert before == after
        return before

    pause(log, first)
    pause(log, second)
    log.apply(ParkTimetables([(third, 1, "it fails")]))
    assert counted() == (2, 1)
    pause(log, third)
    assert counted() == (3, 1), "a schedule may be both paused and parked"
    log.apply(UpdateJob(third, 0, Change(payload=b"\x01")))
    assert counted() == (3, 0)
    resume(log, third)
    log.cancel((second, 0))
    assert counted() == (1, 0)
    resume(log, first)
    assert counted() == (0, 0)


# Trigger and backfill


def trigger(log, job, request_id=""):
    return log.apply(TriggerJob(job, request_id))[0]


def test_trigger_creates_one_due_occurrence_and_leaves_the_schedule_unchanged(log):
    job, first_ms = recurring(log, first_in_ms=MINUTE_MS)
    before = totals(log, job)
    assert trigger(log, job) == Triggered(TriggerStatus.CREATED, log.now_ms)
    assert trigger(log, job) == Triggered(TriggerStatus.CREATED, log.now_ms + 1)
    record = log.machine.job(job)
    nominals = [one.nominal_ms for one in log.machine.executions_of(record)]
    assert nominals == [log.now_ms, log.now_ms + 1, first_ms], "in the order of nominal times"
    assert record.recurrence.asked == {
        log.now_ms: Origin.TRIGGER,
        log.now_ms + 1: Origin.TRIGGER,
    }
    assert (record.planned_ms, totals(log, job)) == (first_ms, before)
    assert log.claim((job, log.now_ms)) != [0]
    log.machine.load(list(log.machine.dump()))


def test_trigger_repeated_with_its_request_id_returns_the_first_occurrence(log):
    job, _ = recurring(log)
    other, _ = recurring(log)
    first = trigger(log, job, "t1")
    log.pass_ms(10)
    assert trigger(log, job, "t1") == Triggered(TriggerStatus.DUPLICATE, first.nominal_ms)
    assert trigger(log, other, "t1").status is TriggerStatus.KEY_REUSED
    assert len(log.machine.executions_of(log.machine.job(job))) == 2


def test_request_id_cannot_be_shared_between_a_create_and_a_trigger(log):
    new = NewJob("mail", b"", log.now_ms + 60_000, timetable=MINUTELY)
    (created,) = log.create_all(new, request_id="shared")
    before = states(log, created.job)
    assert trigger(log, created.job, "shared").status is TriggerStatus.KEY_REUSED
    assert states(log, created.job) == before
    assert trigger(log, created.job, "other").status is TriggerStatus.CREATED
    assert log.create_all(new, request_id="other") == []
    assert len(log.machine.list_jobs().items) == 1


def test_a_trigger_respects_the_overlap_rule(log):
    job, _ = recurring(log, first_in_ms=0, timetable=with_overlap("skip"))
    hold = come_due(log, job)
    log.claim_when_due(hold)
    log.pass_ms(1)
    assert trigger(log, job) == Triggered(TriggerStatus.SKIPPED, log.now_ms)
    assert totals(log, job) == (2, 2, 0, 0, 0)


def test_rejected_trigger_returns_the_reason(log):
    one_shot, _ = log.create()
    job, _ = recurring(log)
    log.apply(CancelJobs([job]))
    assert trigger(log, one_shot).status is TriggerStatus.NOT_RECURRING
    assert trigger(log, 1).status is TriggerStatus.UNKNOWN
    assert trigger(log, job).status is TriggerStatus.ENDED
    log.settings(max_pending=1)
    full, _ = recurring(log)
    assert full == 0 or trigger(log, full).status is TriggerStatus.FULL


def test_trigger_at_a_nominal_time_becomes_that_scheduled_occurrence(log):
    job, first_ms = recurring(log, first_in_ms=1)
    log.now_ms = first_ms + MINUTE_MS
    assert trigger(log, job).nominal_ms == first_ms + MINUTE_MS
    assert advance(log, job, first_ms, [first_ms + MINUTE_MS, first_ms + 2 * MINUTE_MS])
    assert len(states(log, job)) == 3
    assert log.machine.job(job).recurrence.asked == {}
    assert totals(log, job) == (3, 3, 0, 0, 0)


def backfill(log, job, nominals, version=1):
    return log.apply(BackfillJob(job, version, nominals))[0]


def test_backfill_creates_only_missing_occurrences(log):
    job, first_ms = recurring(log, first_in_ms=0)
    come_due(log, job)
    past = [first_ms - 2, first_ms - 1, first_ms]
    assert backfill(log, job, past) == Backfilled(
        ChangeStatus.CHANGED, [first_ms - 2, first_ms - 1], [first_ms]
    )
    assert all(log.claim((job, first_ms - 2), (job, first_ms - 1)))
    assert backfill(log, job, past).created == []
    assert totals(log, job) == (2, 2, 0, 0, 0)


def test_backfill_sorts_the_executions_of_a_job_only_once(log):
    moves = Counter()

    class Watched(dict):
        """Counts the operations that reorder the executions."""

        def clear(self):
            moves["full sort"] += 1
            super().clear()

        def popitem(self):
            moves["one step"] += 1
            return super().popitem()

    job, first_ms = recurring(log, first_in_ms=MINUTE_MS)
    record = log.machine.job(job)
    runs = record.executions
    runs._many, runs._first = Watched({first_ms: runs[first_ms]}), None
    latest = list(range(log.now_ms - 1_000, log.now_ms))
    earlier = [nominal_ms - 5_000 for nominal_ms in latest]
    assert backfill(log, job, latest).created == latest
    assert backfill(log, job, earlier).created == earlier
    assert trigger(log, job).status is TriggerStatus.CREATED
    nominals = [one.nominal_ms for one in log.machine.executions_of(record)]
    assert nominals == [*earlier, *latest, log.now_ms, first_ms], "in the order of nominal times"
    assert moves == {"full sort": 2, "one step": 1}


def test_backfilled_runs_are_leased_in_order_and_not_skipped_by_overlap(log):
    job, first_ms = recurring(log, first_in_ms=MINUTE_MS, timetable=with_overlap("skip"))
    past = [first_ms - 3_000_000, first_ms - 2_000_000, first_ms - 1_000_000]
    assert len(backfill(log, job, past).created) == 3
    for nominal_ms in past:
        rest = [(job, other) for other in past if other > nominal_ms]
        assert log.claim(*rest) == [0] * len(rest)
        log.succeed((job, nominal_ms), log.claim_when_due((job, nominal_ms)))
    assert states(log, job) == ["succeeded"] * 3 + ["scheduled"]


@pytest.mark.parametrize("overlap", ["skip", "buffer_one", "cancel_running"])
def test_waiting_backfilled_runs_are_not_displaced_by_a_due_occurrence(log, overlap):
    job, first_ms = recurring(log, first_in_ms=10, timetable=with_overlap(overlap))
    past = [first_ms - 60_000, first_ms - 30_000]
    assert backfill(log, job, past).created == past
    come_due(log, job)
    assert states(log, job)[:2] == ["scheduled"] * 2


@pytest.mark.parametrize("overlap", ["skip", "buffer_one", "cancel_running"])
@pytest.mark.parametrize("level", [1, 2])
def test_backfilled_run_is_not_skipped_when_the_schedule_passes_its_time(log, overlap, level):
    """A timetable lags behind the clock by its jitter, so a backfill can get to a time first."""
    log.apply(RaiseLevel(1, level))
    job, first_ms = recurring(log, first_in_ms=0, timetable=with_overlap(overlap))
    assert log.claim((job, first_ms)) != [0]
    log.pass_ms(1)
    trigger(log, job)
    log.pass_ms(MINUTE_MS)
    second_ms = first_ms + MINUTE_MS
    assert backfill(log, job, [second_ms]).created == [second_ms]
    assert advance(log, job, first_ms, [second_ms])
    assert advance(log, job, second_ms, [second_ms + MINUTE_MS])
    skipped = level == 1 and overlap != "cancel_running"  # as older nodes apply it
    assert log.execution((job, second_ms)).reason == ("skipped:overlap" if skipped else "")


def test_rejected_backfill_returns_the_reason(log):
    job, _ = recurring(log)
    one_shot, _ = log.create()
    assert backfill(log, job, [1], version=2).status is ChangeStatus.OTHER_VERSION
    assert backfill(log, job, [log.now_ms + 1]).status is ChangeStatus.INVALID
    assert backfill(log, job, [-1]).status is ChangeStatus.INVALID
    assert backfill(log, job, list(range(1_001))).status is ChangeStatus.INVALID
    assert backfill(log, one_shot, [1]).status is ChangeStatus.NOT_RECURRING
    assert backfill(log, 1, [1]).status is ChangeStatus.UNKNOWN
    log.settings(max_pending=3)
    assert backfill(log, job, [1, 2]).status is ChangeStatus.FULL
    log.cancel((job, 0))
    assert backfill(log, job, [1]).status is ChangeStatus.ENDED


def test_trigger_with_the_request_id_of_a_remembered_empty_create_is_rejected(log):
    job, _ = recurring(log)
    log.machine._store.requests.add(RememberedRequest("empty", log.now_ms, [], False, 0))
    assert trigger(log, job, "empty").status is TriggerStatus.KEY_REUSED


def test_timer_that_waits_for_a_retry_is_offered_when_the_level_rises(log):
    def due_timer():
        at_ms = log.now_ms + 1
        timer = Timetable((At((at_ms,)),), overlap="buffer_one")
        job = log.apply(PutJob("ann", NewJob("default", b"\xc0", at_ms, timetable=timer)))[0].job
        log.now_ms = at_ms
        assert advance(log, job, at_ms, [], at_ms, ended=True)
        return job, at_ms

    log.apply(RaiseLevel(1, PUNCTUAL_TIMERS - 1))
    first = due_timer()
    log.fail(first, log.claim_when_due(first))
    second = log.machine.execution(*due_timer())
    assert waits(second, log.machine.level)
    log.apply(RaiseLevel(PUNCTUAL_TIMERS - 1, PUNCTUAL_TIMERS, "0123456789abcdef"))
    assert not waits(second, log.machine.level)
    assert second in log.applied.touched
