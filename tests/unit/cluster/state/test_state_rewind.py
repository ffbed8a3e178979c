"""Setting log time back after it was ten years ahead: nothing is lost, doubled or early."""

import pytest

from timeball.cluster.dispatch.recurring import catchup
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import ExecutionState, JobState, OutcomeKind
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.create_result import CreateStatus
from timeball.cluster.state.schema.definitions import Cron, Every, KeyRule, Options, Timetable
from timeball.cluster.state.schema.operations import (
    AdjustTimetables,
    Advance,
    AdvanceTimetables,
    CancelJobs,
    CancelOverdue,
    Change,
    ConfigureQueue,
    CreateJobs,
    InstructWorker,
    NewJob,
    OccurrenceOutcome,
    PauseJob,
    PutJob,
    RaiseLevel,
    ResumeJob,
    RewindLogTime,
    SkipNext,
    TriggerJob,
    UpdateJob,
    encode_entry,
)
from timeball.cluster.state.schema.settings import QueueChange, RateLimit

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
DAY_MS = 24 * HOUR_MS
DECADE_MS = 3_650 * DAY_MS


def upgrade(log):
    log.apply(RaiseLevel(1, feature_levels.TIME_REPAIR))


def jump(log, by_ms=DECADE_MS):
    """One entry under a wrong clock; log time then stands still."""
    log.pass_ms(by_ms)
    log.apply()
    log.pass_ms(-by_ms)


def repair(log):
    """Rewind; a node that was restored just before, and one just after, must agree."""
    upgrade(log)
    restored = StateMachine()
    restored.load(log.machine.dump())
    (rewound_ms,) = log.apply(RewindLogTime(log.now_ms))
    restored.apply(log.index, encode_entry(log.now_ms, [RewindLogTime(log.now_ms)]))
    assert log.machine.log_time_ms == log.now_ms
    assert restored.digest() == log.machine.digest()
    restored.load(log.machine.dump())
    assert restored.queues == log.machine.queues
    return rewound_ms


def due_in(log, hold):
    return log.execution(hold).due_ms - log.now_ms


def test_rewind_never_sets_log_time_forward(log):
    upgrade(log)
    assert log.apply(RewindLogTime(log.now_ms + 1), RewindLogTime(0)) == [0, 0]
    assert log.machine.log_time_ms == log.now_ms


@pytest.mark.parametrize("level", [1, 2])
def test_rewind_restarts_relative_delays_and_keeps_absolute_due_times(log, level):
    if level == 2:
        upgrade(log)
    before = log.create(delay_ms=7 * DAY_MS)
    edited = log.create(delay_ms=DAY_MS)
    jump(log)
    at_once, delayed = log.create(), log.create(delay_ms=1_000)
    next_week = log.create(first_ms=log.now_ms + 7 * DAY_MS)
    far = log.create(first_ms=log.now_ms + 3 * DECADE_MS)
    log.apply(UpdateJob(edited[0], 0, Change(delay_ms=5_000)))
    edited = edited[0], log.machine.log_time_ms + 5_000
    assert repair(log) == DECADE_MS
    log.apply(UpdateJob(delayed[0], 0, Change(payload=b"\x01")))
    holds = [before, edited, at_once, delayed, next_week, far]
    expected = [7 * DAY_MS, 5_000, 0, 1_000, 7 * DAY_MS, 3 * DECADE_MS]
    assert [due_in(log, hold) for hold in holds] == expected
    assert [bool(token) for token in log.claim(*holds)] == [due == 0 for due in expected]


def test_rewind_does_not_mistake_a_near_absolute_due_time_for_a_delay(log):
    upgrade(log)
    jump(log, HOUR_MS)
    instant = log.create(first_ms=log.now_ms + 70 * MINUTE_MS)
    delay = log.create(delay_ms=3 * HOUR_MS)
    repair(log)
    assert [due_in(log, instant), due_in(log, delay)] == [70 * MINUTE_MS, 3 * HOUR_MS]


def test_leases_retries_and_dead_letters_still_work_after_a_rewind(log):
    early = log.create(delay_ms=7 * DAY_MS)
    jump(log)
    (running, token), (failed, _), (dead, _) = claimed = [log.claimed() for _ in range(3)]
    log.start(running, token)
    log.fail(*claimed[1])
    log.fail(*claimed[2], non_retryable=True)
    log.release(early, *log.claim(early))
    repair(log)
    assert log.execution(running).latest.started_ms == log.now_ms
    assert due_in(log, failed) == 1_000
    assert due_in(log, early) == 7 * DAY_MS, "it was released unused"
    log.fail(running, token)
    log.replay(dead)
    assert [due_in(log, running), due_in(log, dead)] == [1_000, 0]


def test_relative_expiry_counts_from_the_new_due_time_after_a_rewind(log):
    jump(log)
    hold = log.create(delay_ms=1_000, options=Options(expires_after_ms=5_000))
    repair(log)
    log.pass_ms(6_000)
    assert log.claim(hold) == [0]


def test_keys_request_ids_retention_and_instructions_expire_on_time_after_a_rewind(log):
    log.settings(keep_finished_ms=HOUR_MS, idempotency_window_ms=HOUR_MS)
    jump(log)
    keyed = NewJob("q", b"", idempotency_key="k")
    plain = NewJob("q", b"")
    log.create_all(keyed)
    first = log.create_all(plain, request_id="r")[0].job
    hold = log.create()
    log.succeed(hold, *log.claim(hold, request_id="c"))
    log.apply(InstructWorker("w", "quiet"))
    repair(log)
    assert log.create_all(keyed)[0].status is CreateStatus.DUPLICATE
    assert log.create_all(plain, request_id="r")[0].job == first
    assert log.execution(hold) is not None
    log.pass_ms(DAY_MS)
    assert log.create_all(keyed)[0].status is CreateStatus.CREATED
    assert log.create_all(plain, request_id="r")[0].job != first
    assert log.machine.remembered_claim("c") is None
    assert log.execution(hold) is None
    assert not log.machine.instructions


def test_rewind_does_not_revive_a_reused_idempotency_key_for_its_first_job(log):
    def create(key, window_ms):
        job = NewJob("q", b"", idempotency_key=key, key_rule=KeyRule(window_ms))
        return log.create_all(job)[0]

    create("keeps the next in memory", 120_000)
    create("k", 70_000)
    jump(log, 80_000)
    second = create("k", 1_000)
    repair(log)
    assert create("k", 1_000).job == second.job
    log.pass_ms(1_000)
    log.apply()
    restored = StateMachine()
    restored.load(log.machine.dump())
    third = create("k", 1_000)
    entry = encode_entry(
        log.now_ms,
        [CreateJobs("", [NewJob("q", b"", idempotency_key="k", key_rule=KeyRule(1_000))])],
    )
    assert restored.apply(log.index, entry).results[0].jobs[0].job == third.job


def test_rate_limits_and_the_catch_up_budget_refill_after_a_rewind(log):
    log.settings(catch_up_per_s=1)
    log.apply(ConfigureQueue("mail", -1, QueueChange(rate_limit=RateLimit(1, 1_000, 1))))
    schedule = Schedule(log, queue="other")
    waiting = log.create()
    jump(log)
    log.claimed()
    schedule.step()
    repair(log)
    assert log.claim(waiting) == [0]
    log.pass_ms(1_000)
    assert log.claim(waiting) != [0]
    assert log.machine.catch_up_budget(log.now_ms) == 10


def test_snapshot_in_progress_keeps_the_state_from_before_a_rewind(log):
    upgrade(log)
    jump(log)
    for _ in range(3):
        log.succeed(*log.claimed())
    digest, dump = log.machine.digest(), log.machine.dump()
    chunks = [next(dump)]
    log.apply(RewindLogTime(log.now_ms))
    restored = StateMachine()
    restored.load([*chunks, *dump])
    assert restored.digest() == digest


# --- recurring jobs ----------------------------------------------------------------------------


class Schedule:
    """A job that runs each minute, with the leader's planner and a worker."""

    def __init__(self, log, rule=None, queue="mail", name="", **fields):
        self.log = log
        self.start_ms = log.now_ms
        now_ms = log.machine.log_time_ms
        timetable = Timetable((rule or Every(MINUTE_MS, now_ms),), **fields)
        new = NewJob(queue, b"", first_ms=now_ms + MINUTE_MS, timetable=timetable)
        job_id = log.apply(PutJob(name, new))[0].job if name else log.create_all(new)[0].job
        self.job = log.machine.job(job_id)
        self.ran = []
        """The nominal time of each run, in minutes after the true start."""

    def step(self):
        log, now_ms = self.log, max(self.log.now_ms, self.log.machine.log_time_ms)
        budget = log.machine.catch_up_budget(now_ms)
        while step := catchup.plan(self.job, now_ms, grace_ms=5_000, limit=100, room=budget):
            log.apply(AdvanceTimetables([step]))
            budget = log.machine.catch_up_budget(now_ms)

    def work(self):
        self.step()
        log = self.log
        for execution in list(self.job.recurrence.live.values()):
            hold = self.job.id, execution.nominal_ms
            if token := log.claim(hold)[0]:
                log.succeed(hold, token)
                self.ran.append((execution.nominal_ms - self.start_ms) / MINUTE_MS)

    def run(self, minutes):
        for _ in range(minutes):
            self.log.pass_ms(MINUTE_MS)
            self.work()

    def check_totals(self):
        recurrence = self.job.recurrence
        assert (recurrence.coalesced, recurrence.missed, recurrence.skipped) == (0, 0, 0)


@pytest.mark.parametrize("keep", [0, 1_000])
@pytest.mark.parametrize("catch_up", ["none", "one", "all"])
@pytest.mark.parametrize("ahead_ms", [10 * MINUTE_MS, DECADE_MS])
def test_each_nominal_time_runs_once_across_a_time_repair(log, ahead_ms, catch_up, keep):
    log.settings(keep_finished=keep)
    schedule = Schedule(log, catch_up=catch_up, catch_up_limit=20)
    schedule.run(3)
    jump(log, ahead_ms)
    schedule.work()
    repair(log)
    schedule.run(15)
    assert sorted(minute for minute in schedule.ran if minute < 1_000) == list(range(1, 19))
    schedule.check_totals()


@pytest.mark.parametrize(
    ("catch_up", "caught_up"), [("all", [3, 4, 5]), ("one", [5]), ("none", [])]
)
def test_times_missed_before_a_time_repair_follow_the_catch_up_policy(log, catch_up, caught_up):
    schedule = Schedule(log, catch_up=catch_up, catch_up_limit=5)
    schedule.run(2)
    jump(log)
    schedule.work()
    schedule.run(3)
    repair(log)
    schedule.work()
    schedule.run(1)
    assert [minute for minute in schedule.ran if minute < 1_000] == [1, 2, *caught_up, 6]


def test_schedule_keeps_firing_after_a_second_time_repair(log):
    log.settings(keep_finished=2)
    schedule = Schedule(log)
    for _ in range(2):
        schedule.run(4)
        jump(log)
        schedule.work()
        repair(log)
    schedule.run(2)
    assert [minute for minute in schedule.ran if minute < 1_000] == list(range(1, 11))


@pytest.mark.parametrize("rule", [None, Cron("* * * * *")])
def test_schedule_created_while_log_time_was_ahead_starts_at_the_time_repair(log, rule):
    jump(log)
    schedule = Schedule(log, rule)
    repair(log)
    schedule.run(3)
    assert schedule.ran == [1, 2, 3]


@pytest.mark.parametrize("keep", [0, 1_000])
def test_time_repair_reopens_a_schedule_that_the_clock_jump_ended(log, keep):
    schedule = Schedule(log, name="report", until_ms=log.now_ms + 3 * MINUTE_MS, catch_up="none")
    jump(log)
    schedule.step()
    assert schedule.job.state is JobState.COMPLETED
    repair(log)
    log.settings(keep_finished=keep)
    assert log.machine.named("report") is schedule.job
    schedule.run(5)
    assert schedule.ran == [1, 2, 3]
    assert schedule.job.state is JobState.COMPLETED


def test_time_repair_does_not_reopen_a_replaced_or_cancelled_schedule(log):
    ended = Schedule(log, name="report", until_ms=log.now_ms + 3 * MINUTE_MS, catch_up="none")
    cancelled = Schedule(log)
    jump(log)
    ended.step()
    cancelled.step()
    log.cancel((cancelled.job.id,))
    successor = Schedule(log, name="report")
    repair(log)
    assert log.machine.named("report") is successor.job
    assert (ended.job.state, cancelled.job.state) == (JobState.COMPLETED, JobState.CANCELLED)


@pytest.mark.parametrize("keep", [0, 1_000])
def test_time_repair_does_not_reopen_a_schedule_that_its_own_run_has_deleted(log, keep):
    log.apply(RaiseLevel(1, feature_levels.SUPPORTED_LEVEL))
    log.settings(keep_finished=keep)
    schedule = Schedule(log, name="report")
    hold = schedule.job.id, schedule.job.planned_ms
    token = log.claim_when_due(hold)
    schedule.step()
    log.apply(CancelJobs([hold[0]], spared_ms=hold[1]))
    if keep:
        log.succeed(hold, token)
    jump(log, 10_000)
    repair(log)
    schedule.run(3)
    assert (log.machine.named("report"), schedule.ran) == (None, [])


def test_snapshot_loads_after_a_time_repair_has_given_a_name_back_to_an_older_schedule(log):
    older = Schedule(log, name="report", until_ms=log.now_ms + 3 * MINUTE_MS, catch_up="none")
    jump(log)
    older.step()
    log.cancel((Schedule(log, name="report").job.id,))
    repair(log)
    assert log.machine.named("report") is older.job


def test_time_repair_takes_a_run_that_missed_its_deadline_off_the_count_of_cancelled_runs(log):
    log.apply(RaiseLevel(1, feature_levels.SUPPORTED_LEVEL))
    schedule = Schedule(log)
    log.apply(UpdateJob(schedule.job.id, 0, Change(deadline_ms=1_000)))
    jump(log, 90_000)
    log.apply(CancelOverdue([(schedule.job.id, schedule.job.planned_ms)]))
    counts = log.machine.queues["mail"]
    assert (counts.cancelled, counts.skipped) == (1, 0)
    repair(log)
    assert (counts.cancelled, counts.skipped) == (0, 0)


def test_time_repair_resets_the_times_of_pauses_and_triggers(log):
    resumed, paused = Schedule(log), Schedule(log)
    jump(log)
    log.apply(PauseJob(resumed.job.id), ResumeJob(resumed.job.id), PauseJob(paused.job.id))
    resumed.step()
    (triggered,) = log.apply(TriggerJob(paused.job.id))
    repair(log)
    assert due_in(log, (paused.job.id, triggered.nominal_ms)) == 0
    assert paused.job.recurrence.paused_ms == log.now_ms
    resumed.run(3)
    assert resumed.ran == [1, 2, 3]


def test_time_repair_leaves_a_schedule_beyond_the_clock_jump_unchanged(log):
    first_ms = log.now_ms + 2 * DECADE_MS
    hold = log.create(first_ms=first_ms, timetable=Timetable((Every(DAY_MS, first_ms),)))
    planned = log.execution(hold)
    jump(log)
    repair(log)
    assert log.execution(hold) is planned
    assert planned.state is ExecutionState.SCHEDULED


def test_time_repair_gives_back_a_skip_that_the_clock_jump_used(log):
    log.apply(RaiseLevel(1, feature_levels.SUPPORTED_LEVEL))
    schedule = Schedule(log, catch_up="none")
    log.apply(SkipNext(schedule.job.id))
    jump(log)
    schedule.step()
    repair(log)
    schedule.run(3)
    assert schedule.ran == [2, 3]


@pytest.mark.parametrize(("by_hand", "ran"), [(False, [3, 4]), (True, [1, 2, 3, 4])])
def test_time_repair_restores_a_pause_that_the_clock_jump_ended(log, by_hand, ran):
    def end_pause():
        if due := catchup.adjustment(schedule.job, max(log.now_ms, log.machine.log_time_ms)):
            log.apply(AdjustTimetables([due]))

    log.apply(RaiseLevel(1, feature_levels.SUPPORTED_LEVEL))
    schedule = Schedule(log, catch_up="none")
    log.apply(PauseJob(schedule.job.id, "holiday", log.now_ms + 3 * MINUTE_MS))
    jump(log)
    end_pause()
    schedule.step()
    if by_hand:
        log.apply(PauseJob(schedule.job.id), ResumeJob(schedule.job.id))
    repair(log)
    schedule.run(3)
    end_pause()
    schedule.work()
    schedule.run(1)
    assert schedule.ran == ran


def test_time_repair_rewinds_the_record_of_a_job_that_has_left_memory(log):
    def put(minutes):
        until_ms = start_ms + minutes * MINUTE_MS
        timetable = Timetable((Every(MINUTE_MS, start_ms),), until_ms=until_ms, catch_up="one")
        options = Options(tags=("managed-by:file",))
        new = NewJob("mail", b"", start_ms + MINUTE_MS, timetable=timetable, options=options)
        schedule.job = log.machine.job(log.apply(PutJob("report", new))[0].job)

    log.apply(RaiseLevel(1, feature_levels.SCHEDULE_RECORDS))
    log.settings(keep_finished=0)
    start_ms, schedule = log.now_ms, Schedule(log, name="report")
    put(3)
    jump(log)
    schedule.work()
    assert log.machine.job(schedule.job.id) is None
    repair(log)
    put(4)
    assert not schedule.job.recurrence.successes
    schedule.run(5)
    assert schedule.ran == [3, 1, 2, 4]


def test_skipped_run_that_is_taken_back_loses_the_definition_that_it_kept(log):
    upgrade(log)
    log.apply(RaiseLevel(feature_levels.TIME_REPAIR, feature_levels.RUN_DEFINITIONS))
    first_ms = log.now_ms + HOUR_MS
    timetable = Timetable((Every(HOUR_MS, first_ms),))
    (created,) = log.apply(CreateJobs("", [NewJob("q", b"\x01", first_ms, timetable=timetable)]))
    job = log.machine.job(created.jobs[0].job)
    log.pass_ms(2 * HOUR_MS - 1)
    missed = OccurrenceOutcome(first_ms, first_ms, 1, OutcomeKind.MISSED, "")
    next_ms = first_ms + HOUR_MS
    log.apply(AdvanceTimetables([Advance(job.id, 1, first_ms, [next_ms], next_ms, pending=missed)]))
    log.apply(UpdateJob(job.id, 0, Change(payload=b"\x02")))
    assert list(job.recurrence.begun) == [first_ms]
    log.pass_ms(1 - 2 * HOUR_MS)
    repair(log)
    assert job.recurrence.begun == {}
