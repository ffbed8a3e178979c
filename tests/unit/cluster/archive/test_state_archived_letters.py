"""Dead letters that have left memory are replayed once, or purged, by the state machine."""

import pytest
from msgspec.structs import replace

from compatibility.golden.record import DeadLetterArchive, Recorder
from timeball.cluster.dispatch.recurring.catchup import plan
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.records import ExecutionState, JobState
from timeball.cluster.state.model.run_facts import limits_of, payload_of
from timeball.cluster.state.schema.definitions import Every, KeyRule, Options, Timetable
from timeball.cluster.state.schema.named_limits import Allowance, LimitUse
from timeball.cluster.state.schema.operations import (
    AdvanceTimetables,
    Change,
    DeclareLimit,
    Idempotent,
    RaiseLevel,
    RewindLogTime,
    TriggerJob,
    UpdateJob,
)
from timeball.cluster.state.schema.results import ChangeStatus, ItemResult

ACCEPTED = [ItemResult.ACCEPTED]


class Letters(DeadLetterArchive):
    def __init__(self, log):
        super().__init__(log.machine)
        self.log = log
        log.apply(RaiseLevel(log.machine.level, 4))  # the first with archived dead letters

    def kill(self, hold, **limits):
        """Let an execution die and leave memory."""
        log = self.log
        log.settings(**limits)
        while log.execution(hold).state is not ExecutionState.DEAD:
            log.fail(hold, log.claim_when_due(hold), message="boom")
        self.follow(log.applied)
        log.settings(keep_dead=0, keep_finished=0, **limits)
        assert log.execution(hold) is None
        return hold

    def apply(self, operation):
        (result,) = self.log.apply(operation)
        self.follow(self.log.applied)
        assert reloaded(self.machine.dump()).digest() == self.machine.digest()
        return result


def reloaded(chunks):
    machine = StateMachine()
    machine.load(chunks)
    return machine


@pytest.fixture
def letters(log):
    return Letters(log)


def recurring(log, until_ms=0, **rest):
    timetable = Timetable((Every(3_600_000, log.now_ms),), until_ms=until_ms)
    return log.create(timetable=timetable, first_ms=log.now_ms, **rest)


def test_archived_dead_letter_is_replayed_with_its_job_and_attempt_history(log, letters):
    hold = letters.kill(log.create(payload=b"\x07", options=Options(tags=("a",), task="send")))
    newer = log.create()
    assert letters.apply(letters.replay(hold)) == ACCEPTED
    execution = log.execution(hold)
    assert (payload_of(execution), execution.job.options.task) == (b"\x07", "send")
    assert {one.error.message for one in execution.attempts} == {"boom"}
    assert [job.id for job in log.machine.list_jobs().items] == [newer[0], hold[0]]
    assert log.succeed(hold, log.claim_when_due(hold)) is ItemResult.ACCEPTED


def test_second_replay_of_the_same_archived_record_does_nothing(log, letters):
    hold = letters.kill(log.create())
    first, second, purge = letters.replay(hold), letters.replay(hold), letters.purge(hold)
    assert letters.apply(first) == ACCEPTED
    log.succeed(hold, log.claim_when_due(hold))
    assert log.execution(hold) is None  # it has left memory again
    assert letters.apply(second) is ChangeStatus.OUTDATED
    assert letters.apply(purge) is ChangeStatus.OUTDATED
    assert (log.execution(hold), log.machine.counters.purged) == (None, 0)


def test_purged_dead_letter_is_not_replayed_from_an_earlier_archive_read(log, letters):
    hold = letters.kill(log.create())
    replay = letters.replay(hold)
    assert letters.apply(letters.purge(hold, hold)) == [ItemResult.ACCEPTED, ItemResult.UNKNOWN]
    [(what, _, queue, job, *_, why)] = log.applied.events
    assert (what, queue, job, why) == (EventKind.PURGED, "mail", hold[0], "requested")
    assert letters.apply(replay) is ChangeStatus.OUTDATED


def test_archived_dead_letter_listed_twice_is_replayed_once(log, letters):
    hold = letters.kill(log.create())
    assert letters.apply(letters.replay(hold, hold)) == [ItemResult.ACCEPTED, ItemResult.NOT_DEAD]


def test_replay_from_an_outdated_archive_read_leaves_no_receipt(log, letters):
    hold = letters.kill(log.create())
    log.apply(Idempotent("r1", b"", replace(letters.replay(hold), moved=9)))
    assert log.machine.receipt("r1") is None


def test_dead_letter_evicted_after_it_was_read_from_memory_must_be_read_again(log, letters):
    hold = letters.kill(log.create())
    operation = letters.replay(hold)
    without_record = [(*operation.executions[0][:3], b"")]
    assert letters.apply(replace(operation, executions=without_record)) is ChangeStatus.OUTDATED


@pytest.mark.parametrize("damage", [lambda r: r[:-3], lambda r: b"\x90", lambda r: r + b"\x00"])
def test_replay_of_a_corrupted_archive_record_reports_unknown(log, letters, damage):
    operation = letters.replay(letters.kill(log.create()))
    *identity, record = operation.executions[0]
    damaged = replace(operation, executions=[(*identity, damage(record))])
    assert letters.apply(damaged) == [ItemResult.UNKNOWN]


def test_replay_restrictions_also_apply_to_archived_dead_letters(log, letters):
    keyed = {"idempotency_key": "k", "key_rule": KeyRule(until_ended=True)}
    taken = letters.kill(log.create(**keyed))
    expired = letters.kill(log.create(options=Options(expires_after_ms=10**8)))
    cancelled = letters.kill(recurring(log))
    holder = log.create(**keyed)
    log.cancel(cancelled)
    log.pass_ms(10**8)
    assert letters.apply(letters.replay(taken, expired, cancelled)) == [
        ItemResult.KEY_TAKEN,
        ItemResult.EXPIRED,
        ItemResult.JOB_CANCELLED,
    ]
    assert [job.id for job in log.machine.list_jobs().items] == [holder[0]]
    assert not log.applied.events  # so they stay in the archive
    log.cancel(holder)
    assert letters.apply(letters.replay(taken)) == ACCEPTED
    assert log.create(**keyed) == taken


def test_archived_dead_letter_is_not_replayed_if_its_job_was_cancelled_since(log, letters):
    hold = letters.kill(recurring(log))
    operation = letters.replay(hold)
    log.cancel(hold)
    assert log.machine.job(hold[0]) is None
    assert letters.apply(operation) is ChangeStatus.OUTDATED


def test_archived_dead_letter_is_not_replayed_into_a_full_cluster(log, letters):
    hold = letters.kill(log.create(), max_pending=1)
    log.create()
    assert letters.apply(letters.replay(hold)) is ChangeStatus.FULL


def test_replayed_archived_run_keeps_its_trigger_origin(log, letters):
    job, _ = recurring(log)
    log.pass_ms(5)
    (triggered,) = log.apply(TriggerJob(job, ""))
    hold = letters.kill((job, triggered.nominal_ms))
    assert letters.apply(letters.replay(hold)) == ACCEPTED
    assert list(log.machine.job(job).recurrence.asked) == [hold[1]]
    assert log.machine.job(job).state is JobState.ACTIVE


@pytest.mark.parametrize("keep_finished", [0, 10])
def test_replaying_an_archived_run_reopens_its_ended_job_until_the_run_finishes(
    log, letters, keep_finished
):
    hold = letters.kill(recurring(log, until_ms=log.now_ms + 1))
    log.settings(keep_finished=keep_finished)
    step = plan(log.machine.job(hold[0]), log.now_ms, grace_ms=10_000, limit=9, room=9)
    log.apply(AdvanceTimetables([step]))
    assert (log.machine.job(hold[0]) is None) is (keep_finished == 0)
    assert letters.apply(letters.replay(hold)) == ACCEPTED
    log.settings(keep_finished=0)
    assert log.machine.job(hold[0]).state is JobState.ACTIVE
    log.succeed(hold, log.claim_when_due(hold))
    assert log.machine.job(hold[0]) is None


def test_snapshot_in_progress_excludes_dead_letters_restored_from_the_archive(log, letters):
    log.create(queue="other")
    holds = [letters.kill(log.create()), letters.kill(recurring(log))]
    before, dump = log.machine.digest(), log.machine.dump()
    assert letters.apply(letters.replay(*holds)) == ACCEPTED * 2
    assert reloaded(dump).digest() == before


def test_archived_dead_letter_with_a_future_timestamp_is_due_at_once_on_replay(log, letters):
    now_ms = log.now_ms
    log.pass_ms(10**9)
    hold = letters.kill(log.create())
    log.now_ms = now_ms
    log.apply(RewindLogTime(now_ms))
    assert letters.apply(letters.replay(hold)) == ACCEPTED
    execution = log.execution(hold)
    assert (execution.state, execution.due_ms) == (ExecutionState.SCHEDULED, now_ms)


class CheckedRecorder(Recorder):
    """Checks snapshots around each entry that puts a letter back, and the index of retries."""

    put_back = 0

    def apply(self, index, operations):
        machine = self.machine
        if "ReplayArchived" not in repr(operations):
            return super().apply(index, operations)
        gone = [hold for hold in self.archive.letters if machine.execution(*hold) is None]
        before, dump = machine.digest(), machine.dump()
        super().apply(index, operations)
        assert reloaded(dump).digest() == before
        assert reloaded(machine.dump()).digest() == machine.digest()
        scheduled = machine.list_executions(limit=10_000, state=ExecutionState.SCHEDULED).items
        assert set(machine.retrying) == {one for one in scheduled if one.attempts_used}
        self.put_back += sum(machine.execution(*hold) is not None for hold in gone)
        return None


@pytest.mark.parametrize("first_seed", range(3))
def test_snapshots_stay_consistent_under_random_archived_dead_letter_replays(first_seed):
    for seed in range(first_seed, 15, 3):  # a few logs put no letter back
        recorder = CheckedRecorder(seed)
        recorder.record(1_500)
        if recorder.put_back:
            break
    assert recorder.put_back


@pytest.mark.parametrize(("level", "key"), [(14, "new"), (15, "old")])
def test_archived_run_of_an_edited_schedule_is_replayed_with_its_limits(log, letters, level, key):
    log.apply(RaiseLevel(log.machine.level, level))
    log.apply(DeclareLimit("api", "", Allowance(1), None))
    hold = letters.kill(recurring(log, options=Options(limits=(LimitUse("api", "old", 1),))))
    log.apply(UpdateJob(hold[0], 0, Change(limits=(LimitUse("api", "new", 1),))))
    assert letters.apply(letters.replay(hold)) == ACCEPTED
    assert limits_of(log.execution(hold)) == (LimitUse("api", key, 1),)
