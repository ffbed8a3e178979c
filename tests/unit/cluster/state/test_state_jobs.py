"""Jobs: creation, idempotency, cancellation and timetables."""

import itertools

import msgspec
import pytest

from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.attempts import Outcome
from timeball.cluster.state.model.records import ExecutionState, JobState
from timeball.cluster.state.schema import bounds
from timeball.cluster.state.schema.create_result import CreateStatus
from timeball.cluster.state.schema.defaults import DEFAULT_POLICY
from timeball.cluster.state.schema.definitions import Cron, RetryPolicy, Timetable
from timeball.cluster.state.schema.operations import (
    Advance,
    AdvanceTimetables,
    CancelJobs,
    Claim,
    CreateJobs,
    NewJob,
)
from timeball.cluster.state.schema.results import AdvanceResult, CancelStatus, ItemResult

MINUTELY = Timetable((Cron("* * * * *"),))


def recurring(log, first_in_ms=1_000, timetable=MINUTELY):
    return log.create(timetable=timetable, first_ms=log.now_ms + first_in_ms)


def advance(log, job, after_ms, nominals, planned_ms=None, **rest):
    planned_ms = nominals[-1] if planned_ms is None else planned_ms
    item = Advance(job, 1, after_ms, nominals, planned_ms, **rest)
    return log.apply(AdvanceTimetables([item]))[0][0] is AdvanceResult.MOVED


def digest_of(log):
    return log.machine.digest()


# Create


def test_job_ids_are_derived_from_the_log_index_and_position(log):
    one, other = log.create_all(NewJob("a", b""), NewJob("b", b""))
    assert (one.job, other.job) == (log.index * 4096, log.index * 4096 + 1)
    assert one.status is CreateStatus.CREATED


def test_job_ids_are_consecutive_across_operations_of_one_entry(log):
    first, second = log.apply(*[CreateJobs("", [NewJob("q", b"")])] * 2)
    assert second.jobs[0].job == first.jobs[0].job + 1


def test_creating_a_job_creates_its_first_execution(log):
    job, nominal_ms = log.create(queue="mail", delay_ms=250, priority=7, partition_key="t1")
    execution = log.execution((job, nominal_ms))
    assert nominal_ms == execution.due_ms == log.now_ms + 250
    assert execution.state is ExecutionState.SCHEDULED
    record = log.machine.job(job)
    assert (record.queue, record.priority, record.partition_key) == ("mail", 7, "t1")
    assert list(log.machine.executions_of(record)) == [execution]
    assert log.machine.pending.items(log.machine.pending.first()) == [execution]
    assert log.applied.touched == [execution]


def test_job_with_a_first_time_in_the_past_can_be_claimed_at_once(log):
    hold = log.create(first_ms=5)
    assert hold[1] == 5
    assert log.claim(hold) != [0]


@pytest.mark.parametrize(
    "broken",
    [
        {"queue": ""},
        {"queue": "q" * (bounds.MAX_QUEUE_CHARS + 1)},
        {"payload": bytes(bounds.MAX_PAYLOAD_BYTES + 1)},
        {"first_ms": -1},
        {"first_ms": bounds.MAX_TIME_MS + 1},
        {"delay_ms": -1},
        {"delay_ms": 2**62},
        {"timeout_ms": -1},
        {"priority": -1},
        {"priority": 10},
        {"partition_key": "k" * (bounds.MAX_KEY_CHARS + 1)},
        {"idempotency_key": "k" * (bounds.MAX_KEY_CHARS + 1)},
        {"fingerprint": bytes(bounds.MAX_FINGERPRINT_BYTES + 1)},
        {"retry": RetryPolicy(max_attempts=0)},
        {"retry": RetryPolicy(max_attempts=2**31)},
        {"retry": RetryPolicy(initial_ms=-1)},
        {"retry": RetryPolicy(max_ms=2**62)},
        {"retry": RetryPolicy(multiplier_pct=0)},
        {"retry": RetryPolicy(jitter_pct=101)},
        {"retry": RetryPolicy(backoff="quadratic")},
        {"retry": RetryPolicy(backoff="list")},
        {"retry": RetryPolicy(delays_ms=(1,))},
        {"retry": RetryPolicy(backoff="list", delays_ms=(1, -1))},
        {"retry": RetryPolicy(backoff="list", delays_ms=(2**62,))},
        {"retry": RetryPolicy(backoff="list", delays_ms=(1,) * (bounds.MAX_DELAYS + 1))},
        {"retry": RetryPolicy(non_retryable_errors=("",))},
        {"retry": RetryPolicy(non_retryable_errors=("e" * 201,))},
        {"retry": RetryPolicy(non_retryable_errors=("e",) * 17)},
    ],
    ids=lambda broken: next(iter(broken)),
)
def test_invalid_job_in_a_batch_is_rejected_and_the_others_are_created(log, broken):
    bad = NewJob(**{"queue": "q", "payload": b"", **broken})
    refused, made = log.create_all(bad, NewJob("q", b""))
    assert (refused.status, refused.job) == (CreateStatus.INVALID, 0)
    assert made.status is CreateStatus.CREATED
    assert len(log.machine.pending) == 1


@pytest.mark.parametrize(
    "policy", [RetryPolicy(), RetryPolicy(2, backoff="list", delays_ms=(1, 2))]
)
def test_equal_retry_policies_share_one_object_also_after_a_restore(log, policy):
    """A million jobs share one object, and snapshots omit the default policy."""
    log.create_all(*[NewJob("q", b"", retry=msgspec.structs.replace(policy))])
    log.create_all(*[NewJob("q", b"", retry=msgspec.structs.replace(policy))])
    log.create_all(NewJob("q", b""))
    restored = StateMachine()
    restored.load(log.machine.dump())
    for machine in (log.machine, restored):
        default, *others = [job.retry for job in machine.list_jobs().items]
        assert default is DEFAULT_POLICY
        assert {id(one) for one in others} == {id(others[0])}
        assert others[0] == policy
        assert (others[0] is DEFAULT_POLICY) is (policy == DEFAULT_POLICY)
    assert restored.digest() == log.machine.digest()


def test_create_beyond_max_pending_is_rejected(log):
    log.settings(max_pending=2)
    answers = log.create_all(*[NewJob("q", b"")] * 3)
    assert [one.status for one in answers] == [CreateStatus.CREATED] * 2 + [CreateStatus.FULL]


def test_create_is_rejected_if_it_would_exceed_the_queue_count_limit(log, monkeypatch):
    monkeypatch.setattr(bounds, "MAX_QUEUES", 1)
    log.settings(keep_finished=0)
    hold, token = log.claimed(queue="a")
    assert log.create_all(NewJob("b", b""))[0].status is CreateStatus.FULL
    assert log.create_all(NewJob("a", b""))[0].status is CreateStatus.CREATED
    log.succeed(hold, token)
    assert list(log.machine.queues) == ["a"]


# Idempotency


def keyed(key="k1", fingerprint=b"f1", queue="q"):
    return NewJob(queue, b"", idempotency_key=key, fingerprint=fingerprint)


def test_repeated_creates_with_one_idempotency_key_make_one_job(log):
    (first,) = log.create_all(keyed())
    answers = [log.create_all(keyed())[0] for _ in range(5)]
    assert {answer.status for answer in answers} == {CreateStatus.DUPLICATE}
    assert {(a.job, a.nominal_ms) for a in answers} == {(first.job, first.nominal_ms)}
    assert len(log.machine.pending) == 1
    assert log.machine.counters.duplicates == 5


def test_idempotency_key_used_twice_in_one_batch_makes_one_job(log):
    first, second = log.create_all(keyed(), keyed())
    assert (second.status, second.job) == (CreateStatus.DUPLICATE, first.job)


def test_idempotency_key_reused_for_a_different_request_is_rejected(log):
    log.create_all(keyed(fingerprint=b"f1"))
    (answer,) = log.create_all(keyed(fingerprint=b"f2"))
    assert (answer.status, answer.job) == (CreateStatus.KEY_REUSED, 0)
    assert len(log.machine.pending) == 1


def test_idempotency_key_expires_after_its_window_in_log_time(log):
    log.settings(idempotency_window_ms=1_000)
    (first,) = log.create_all(keyed())
    log.pass_ms(999)
    assert log.create_all(keyed())[0].status is CreateStatus.DUPLICATE
    log.pass_ms(1)
    (second,) = log.create_all(keyed())
    assert second.status is CreateStatus.CREATED
    assert second.job > first.job
    log.pass_ms(999)
    assert log.create_all(keyed())[0].job == second.job, "the window starts again"


def test_idempotency_key_expires_on_time_even_before_it_is_trimmed(log):
    log.settings(idempotency_window_ms=1_000)
    for batch in range(3):
        log.create_all(*[keyed(f"{batch}-{number}") for number in range(400)])
    log.create_all(keyed("last"))
    log.pass_ms(1_000)
    assert log.create_all(keyed("last"))[0].status is CreateStatus.CREATED
    log.apply()
    assert log.create_all(keyed("last"))[0].status is CreateStatus.DUPLICATE


def test_oldest_idempotency_key_is_evicted_at_the_limit(log):
    log.settings(idempotency_keys=2)
    log.create_all(keyed("a"))
    log.create_all(keyed("b"), keyed("c"))
    assert log.create_all(keyed("c"))[0].status is CreateStatus.DUPLICATE
    assert log.create_all(keyed("a"))[0].status is CreateStatus.CREATED


def test_idempotency_keys_are_trimmed_in_bounded_steps(log):
    for batch in range(10):
        log.create_all(*[keyed(f"{batch}-{number}") for number in range(100)])
    log.settings(idempotency_keys=0)
    kept = []
    while log.machine.keys.windowed:
        kept.append(log.machine.keys.windowed)
        log.apply()
    assert [a - b for a, b in itertools.pairwise(kept)] == [bounds.TRIM_STEP] * 2


def test_cancelled_job_keeps_its_idempotency_key_for_the_window(log):
    (first,) = log.create_all(keyed())
    log.cancel((first.job, first.nominal_ms))
    assert log.create_all(keyed())[0].status is CreateStatus.DUPLICATE


def test_idempotency_key_outlives_its_deleted_job(log):
    log.settings(keep_finished=0)
    (first,) = log.create_all(keyed())
    log.cancel((first.job, first.nominal_ms))
    assert log.machine.job(first.job) is None
    assert log.create_all(keyed())[0].job == first.job


def test_create_repeated_with_its_request_id_returns_the_first_jobs(log):
    first = log.create_all(NewJob("q", b""), NewJob("q", b""), request_id="r1")
    (again,) = log.apply(CreateJobs("r1", [NewJob("q", b""), NewJob("q", b"")]))
    assert again.repeated
    assert [(one.job, one.status) for one in again.jobs] == [(f.job, f.status) for f in first]
    assert len(log.machine.pending) == 2
    assert log.machine.counters.duplicates == 2


def test_create_request_ids_are_forgotten_by_age_and_by_job_count(log):
    log.settings(request_memory_ms=1_000, request_memory=2)
    log.create_all(NewJob("q", b""), request_id="r1")
    log.create_all(NewJob("q", b""), NewJob("q", b""), request_id="r2")
    assert log.apply(CreateJobs("r2", []))[0].repeated
    assert not log.apply(CreateJobs("r1", [NewJob("q", b"")]))[0].repeated
    log.pass_ms(1_000)
    assert not log.apply(CreateJobs("r1", [NewJob("q", b"")]))[0].repeated


def test_create_that_made_no_job_can_be_retried_with_its_request_id(log):
    log.settings(max_pending=0)
    log.create_all(NewJob("q", b""), request_id="r1")
    log.settings(max_pending=1)
    (answer,) = log.create_all(NewJob("q", b""), request_id="r1")
    assert answer.status is CreateStatus.CREATED


# Cancel


def test_cancelling_a_scheduled_job_ends_it(log):
    hold = log.create()
    assert log.cancel(hold) is CancelStatus.CANCELLED
    execution = log.execution(hold)
    assert execution.state is ExecutionState.CANCELLED
    assert execution.job.state is JobState.CANCELLED
    assert log.claim(hold) == [0]
    assert len(log.machine.pending) == 0
    assert log.cancel(hold) is CancelStatus.CANCELLED
    assert log.machine.counters.cancelled == 1


def test_log_order_decides_a_race_between_cancel_and_claim(log):
    first, second = log.create(), log.create()
    log.apply(CancelJobs([first[0]]), Claim("w", "", 1_000, [first, second]))
    assert log.applied.results[0] == [CancelStatus.CANCELLED]
    assert log.applied.results[1][0] == 0
    log.apply(CancelJobs([second[0], second[0]]))
    assert log.applied.results[0] == [CancelStatus.REQUESTED] * 2
    counts = log.machine.queues["mail"]
    assert (counts.scheduled, counts.leased, counts.cancelled) == (0, 1, 1)


def test_lease_holder_may_still_succeed_after_a_cancel_request(log):
    hold, token = log.claimed()
    assert log.cancel(hold) is CancelStatus.REQUESTED
    assert log.execution(hold).cancel_requested
    assert log.execution(hold) in log.applied.touched
    assert log.succeed(hold, token) is ItemResult.ACCEPTED
    assert log.execution(hold).state is ExecutionState.SUCCEEDED
    assert log.cancel(hold) is CancelStatus.FINISHED


@pytest.mark.parametrize("way", ["fail", "release", "expire"])
def test_failure_release_or_expiry_after_a_cancel_request_cancels_the_execution(log, way):
    hold, token = log.claimed()
    log.cancel(hold)
    assert getattr(log, way)(hold, token) is ItemResult.ACCEPTED
    execution = log.execution(hold)
    assert execution.state is ExecutionState.CANCELLED
    assert execution.attempts[0].outcome in (
        Outcome.FAILED,
        Outcome.RELEASED,
        Outcome.LEASE_EXPIRED,
    )
    assert getattr(log, way)(hold, token) is ItemResult.DUPLICATE
    assert log.succeed(hold, token) is ItemResult.FINISHED
    assert log.cancel(hold) is CancelStatus.CANCELLED


def test_finished_or_unknown_job_cannot_be_cancelled(log):
    hold, token = log.claimed()
    log.succeed(hold, token)
    assert log.cancel(hold) is CancelStatus.FINISHED
    assert log.cancel((1, 1)) is CancelStatus.UNKNOWN


def test_cancelling_a_recurring_job_ends_its_timetable(log):
    job, first_ms = recurring(log)
    assert log.cancel((job, first_ms)) is CancelStatus.CANCELLED
    assert len(log.machine.timetables) == 0
    assert not advance(log, job, first_ms, [first_ms + 60_000])
    assert log.machine.job(job) in log.machine.list_jobs(state=JobState.CANCELLED).items


def test_a_dead_occurrence_of_a_cancelled_job_is_not_replayed(log):
    hold = recurring(log, first_in_ms=0)
    log.fail(hold, log.claim_when_due(hold), non_retryable=True)
    log.cancel(hold)
    assert log.replay(hold) is ItemResult.JOB_CANCELLED
    assert log.execution(hold).state is ExecutionState.DEAD
