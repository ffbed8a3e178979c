"""Leases: who holds an execution, whose report is accepted, and how it is retried."""

import pytest

from timeball.cluster.state.model.attempts import Outcome
from timeball.cluster.state.model.records import ExecutionState, JobState
from timeball.cluster.state.schema import bounds
from timeball.cluster.state.schema.definitions import RetryPolicy
from timeball.cluster.state.schema.operations import (
    NUMBERED_PER_ENTRY,
    Claim,
    Expire,
    RaiseLevel,
    Succeed,
    Success,
)
from timeball.cluster.state.schema.results import ItemResult


def outcomes(log, hold):
    return [attempt.outcome for attempt in log.execution(hold).attempts]


# Claim


def test_claim_grants_a_lease_with_a_token_derived_from_its_log_position(log):
    holds = [log.create(), log.create()]
    tokens = log.claim(*holds, worker="w1", lease_ms=5_000)
    assert tokens == [log.index * NUMBERED_PER_ENTRY, log.index * NUMBERED_PER_ENTRY + 1]
    execution = log.execution(holds[1])
    assert execution.state is ExecutionState.LEASED
    assert execution.token == tokens[1]
    (attempt,) = execution.attempts
    assert (attempt.token, attempt.worker, attempt.lease_ms) == (tokens[1], "w1", 5_000)
    assert attempt.claimed_ms == log.now_ms


def test_fencing_tokens_are_consecutive_across_claims_of_one_entry(log):
    first, second = log.create(), log.create()
    one, other = log.apply(Claim("a", "", 1_000, [first]), Claim("b", "", 1_000, [second]))
    assert other[0] == one[0] + 1


def test_claim_earlier_than_the_maximum_lookahead_is_rejected(log):
    hold = log.create(delay_ms=bounds.MAX_LOOKAHEAD_MS + 100)
    log.pass_ms(99)
    assert log.claim(hold) == [0]
    assert log.execution(hold).state is ExecutionState.SCHEDULED
    log.pass_ms(1)
    assert log.claim(hold) != [0]


def test_attempt_leased_ahead_is_recorded_as_claimed_at_its_due_time(log):
    hold = log.create(delay_ms=bounds.MAX_LOOKAHEAD_MS)
    assert log.claim(hold) != [0]
    execution = log.execution(hold)
    assert (
        execution.attempts[-1].claimed_ms
        == execution.due_ms
        == log.now_ms + bounds.MAX_LOOKAHEAD_MS
    )


def test_releasing_an_early_lease_keeps_the_due_time(log):
    hold = log.create(delay_ms=bounds.MAX_LOOKAHEAD_MS)
    due_ms = log.execution(hold).due_ms
    (token,) = log.claim(hold)
    log.pass_ms(1)
    assert log.release(hold, token) is ItemResult.ACCEPTED
    assert log.execution(hold).due_ms == due_ms


def test_release_after_lease_expiry_cancels_the_backoff(log):
    hold = log.create(retry=RetryPolicy(max_attempts=3, initial_ms=60_000))
    (token,) = log.claim(hold)
    log.expire(hold, token)
    assert log.execution(hold).due_ms > log.now_ms
    assert log.release(hold, token) is ItemResult.ACCEPTED
    assert log.execution(hold).due_ms == log.now_ms


def test_clock_step_back_keeps_log_time_and_due_jobs_claimable(log):
    hold = log.create(delay_ms=100)
    log.pass_ms(100)
    log.claim()
    log.pass_ms(-1_000)
    assert log.claim(hold) != [0]
    assert log.machine.log_time_ms == log.now_ms + 1_000


def test_claim_of_a_leased_finished_or_unknown_execution_is_rejected(log):
    held, _ = log.claimed()
    done, token = log.claimed()
    log.succeed(done, token)
    assert log.claim(held, done, (1, 1)) == [0, 0, 0]


def test_execution_listed_twice_in_one_claim_is_leased_once(log):
    hold = log.create()
    assert [bool(token) for token in log.claim(hold, hold)] == [True, False]


def test_repeated_claim_returns_its_remaining_leases_and_grants_no_new_ones(log):
    kept, done, other = log.create(), log.create(), log.create()
    tokens = log.claim(kept, done, request_id="r1")
    log.succeed(done, tokens[1])
    assert log.machine.remembered_claim("r1") == [(*kept, tokens[0])]
    assert log.claim(kept, done, other, request_id="r1") == [tokens[0], 0, 0]
    assert log.execution(other).state is ExecutionState.SCHEDULED


def test_claim_request_id_is_forgotten_after_its_time_limit(log):
    log.settings(claim_memory_ms=1_000)
    hold = log.create()
    log.claim(hold, request_id="r1")
    log.pass_ms(999)
    log.claim()
    assert log.machine.remembered_claim("r1") is not None
    log.pass_ms(1)
    log.claim()
    assert log.machine.remembered_claim("r1") is None


def test_oldest_claim_request_id_is_forgotten_at_the_count_limit(log):
    log.settings(claim_memory=2)
    for name in ("r1", "r2", "r3"):
        log.claim(log.create(), request_id=name)
    assert log.machine.remembered_claim("r1") is None
    assert log.machine.remembered_claim("r2") is not None


def test_claim_that_was_granted_nothing_is_not_remembered(log):
    assert log.claim((1, 1), request_id="r1") == [0]
    assert log.machine.remembered_claim("r1") is None


@pytest.mark.parametrize("lease_ms", [0, -1, bounds.MAX_DURATION_MS + 1])
def test_claim_with_an_invalid_lease_duration_is_rejected(log, lease_ms):
    hold = log.create()
    assert log.claim(hold, lease_ms=lease_ms) == [0]


# Start


def test_start_marks_the_execution_running_and_a_repeat_is_a_duplicate(log):
    hold, token = log.claimed()
    log.pass_ms(5)
    assert log.start(hold, token) is ItemResult.ACCEPTED
    execution = log.execution(hold)
    assert execution.state is ExecutionState.RUNNING
    assert execution.attempts[0].started_ms == log.now_ms
    assert log.start(hold, token) is ItemResult.DUPLICATE


def test_start_without_the_current_lease_is_rejected(log):
    hold, token = log.claimed()
    assert log.start(hold, token + 1) is ItemResult.STALE
    log.expire(hold, token)
    assert log.start(hold, token) is ItemResult.STALE
    second = log.claim_when_due(hold)
    log.succeed(hold, second)
    assert log.start(hold, second) is ItemResult.FINISHED
    assert log.start((1, 1), 1) is ItemResult.UNKNOWN


# Progress


def test_latest_progress_of_the_lease_holder_is_stored_with_its_attempt(log):
    hold, first = log.claimed()
    assert log.report_progress(hold, first, b"\x01") is ItemResult.ACCEPTED
    assert log.report_progress(hold, first, b"\x02") is ItemResult.ACCEPTED
    log.expire(hold, first)
    assert log.report_progress(hold, first, b"\x03") is ItemResult.STALE
    second = log.claim_when_due(hold)
    assert log.report_progress(hold, first, b"\x03") is ItemResult.STALE
    assert [attempt.progress for attempt in log.execution(hold).attempts] == [b"\x02", b""]
    log.succeed(hold, second)
    assert log.report_progress(hold, second, b"\x03") is ItemResult.FINISHED
    assert log.report_progress((1, 1), 1, b"\x03") is ItemResult.UNKNOWN
    assert log.machine.counters.stale == 0, "the leader's own reports do not count as stale"


def test_oversized_progress_report_is_rejected(log):
    hold, token = log.claimed()
    largest = b"x" * bounds.MAX_PROGRESS_BYTES
    assert log.report_progress(hold, token, largest) is ItemResult.ACCEPTED
    assert log.report_progress(hold, token, largest + b"x") is ItemResult.TOO_LARGE
    assert log.execution(hold).attempts[-1].progress == largest


# Completion


def test_success_ends_the_execution_and_its_job(log):
    hold, token = log.claimed()
    log.pass_ms(50)
    assert log.succeed(hold, token, result=b"\x2a") is ItemResult.ACCEPTED
    execution = log.execution(hold)
    assert execution.state is ExecutionState.SUCCEEDED
    assert execution.result == b"\x2a"
    assert execution.finished_ms == log.now_ms
    assert execution.job.state is JobState.COMPLETED
    assert outcomes(log, hold) == [Outcome.SUCCEEDED]
    assert execution in log.applied.touched


@pytest.mark.parametrize(("level", "counted"), [(17, 3), (18, 1)])
def test_start_after_the_report_of_its_attempt_does_not_count_as_stale(log, level, counted):
    log.apply(RaiseLevel(1, level))
    for end in (log.succeed, log.fail, log.expire):
        hold, token = log.claimed()
        end(hold, token)
        assert log.start(hold, token) is not ItemResult.ACCEPTED
    assert log.machine.counters.stale == counted


def test_stale_token_cannot_end_the_attempt_of_the_next_worker(log):
    hold, slow = log.claimed()
    log.expire(hold, slow)
    fresh = log.claim_when_due(hold, worker="w2")
    assert fresh > slow
    before = log.machine.counters.stale
    assert log.succeed(hold, slow) is ItemResult.STALE
    assert log.fail(hold, slow) is ItemResult.STALE
    assert log.release(hold, slow) is ItemResult.STALE
    assert log.start(hold, slow) is ItemResult.STALE
    assert log.machine.counters.stale == before + 4
    assert log.execution(hold).state is ExecutionState.LEASED
    assert log.succeed(hold, fresh) is ItemResult.ACCEPTED
    assert log.succeed(hold, slow) is ItemResult.STALE


def test_success_after_lease_expiry_is_accepted_if_not_yet_reclaimed(log):
    hold, token = log.claimed()
    log.expire(hold, token)
    assert log.execution(hold).state is ExecutionState.SCHEDULED
    assert log.succeed(hold, token) is ItemResult.ACCEPTED
    assert log.execution(hold).state is ExecutionState.SUCCEEDED
    assert len(log.machine.pending) == 0
    assert log.claim(hold) == [0]


def test_failure_after_lease_expiry_is_accepted_without_using_another_attempt(log):
    hold, token = log.claimed()
    log.expire(hold, token)
    assert log.fail(hold, token, retry_after_ms=60_000) is ItemResult.ACCEPTED
    execution = log.execution(hold)
    assert execution.attempts_used == 1
    assert execution.due_ms == log.now_ms + 60_000
    assert outcomes(log, hold) == [Outcome.FAILED]
    assert log.machine.counters.retried == 1


def test_non_retryable_failure_after_lease_expiry_makes_a_dead_letter(log):
    hold, token = log.claimed()
    log.expire(hold, token)
    assert log.fail(hold, token, non_retryable=True) is ItemResult.ACCEPTED
    assert log.execution(hold).state is ExecutionState.DEAD


def test_repeated_success_is_a_duplicate_and_changes_nothing(log):
    hold, token = log.claimed()
    log.succeed(hold, token, result=b"\x01")
    finished_ms = log.execution(hold).finished_ms
    log.pass_ms(10)
    assert log.succeed(hold, token, result=b"\x01") is ItemResult.DUPLICATE
    assert log.execution(hold).finished_ms == finished_ms


def test_second_result_with_the_same_token_is_rejected_and_the_first_is_kept(log):
    hold, token = log.claimed()
    log.succeed(hold, token, result=b"\x01")
    assert log.succeed(hold, token, result=b"\x02") is ItemResult.FINISHED
    assert log.fail(hold, token) is ItemResult.FINISHED
    assert log.execution(hold).result == b"\x01"


def test_repeated_success_after_retention_removed_the_execution_is_unknown(log):
    log.settings(keep_finished=0)
    hold, token = log.claimed()
    log.succeed(hold, token)
    assert log.succeed(hold, token) is ItemResult.UNKNOWN


def test_finished_execution_rejects_further_reports(log):
    done, by = log.claimed()
    log.succeed(done, by)
    dead, last_token = log.claimed(retry=RetryPolicy(max_attempts=1))
    log.expire(dead, last_token)
    assert log.execution(dead).state is ExecutionState.DEAD
    assert log.fail(done, by) is ItemResult.FINISHED
    assert log.release(done, by) is ItemResult.FINISHED
    assert log.succeed(dead, last_token) is ItemResult.FINISHED
    assert log.fail(dead, last_token) is ItemResult.FINISHED
    assert log.execution(done).state is ExecutionState.SUCCEEDED
    assert log.execution(dead).state is ExecutionState.DEAD


def test_a_repeated_failure_is_a_duplicate_even_after_the_next_claim(log):
    hold, token = log.claimed()
    assert log.fail(hold, token) is ItemResult.ACCEPTED
    due_ms = log.execution(hold).due_ms
    assert log.fail(hold, token) is ItemResult.DUPLICATE
    assert log.execution(hold).due_ms == due_ms
    fresh = log.claim_when_due(hold)
    assert log.fail(hold, token) is ItemResult.DUPLICATE
    assert log.execution(hold).token == fresh
    assert log.execution(hold).state is ExecutionState.LEASED


def test_success_after_a_failure_with_the_same_token_is_stale(log):
    hold, token = log.claimed()
    log.fail(hold, token)
    assert log.succeed(hold, token) is ItemResult.STALE
    assert log.execution(hold).state is ExecutionState.SCHEDULED


def test_second_identical_success_in_one_entry_is_a_duplicate(log):
    hold, token = log.claimed()
    report = Success(*hold, token, b"\x01")
    assert log.apply(Succeed([report, report])) == [[ItemResult.ACCEPTED, ItemResult.DUPLICATE]]


@pytest.mark.parametrize("token", [0, -1, 2**62])
def test_a_token_that_was_never_granted_is_stale(log, token):
    hold = log.create()
    assert log.succeed(hold, token) is ItemResult.STALE
    assert log.fail(hold, token) is ItemResult.STALE
    assert log.release(hold, token) is ItemResult.STALE
    assert log.expire(hold, token) is ItemResult.STALE
    assert log.execution(hold).state is ExecutionState.SCHEDULED


def test_reported_start_time_is_clamped_between_claim_and_completion(log):
    claimed_ms = log.now_ms
    for reported_ms, kept_ms in ((5, claimed_ms), (claimed_ms + 10**9, None), (0, 0)):
        hold, token = log.claimed()
        claimed_ms = log.now_ms
        log.pass_ms(100)
        log.succeed(hold, token, started_ms=reported_ms)
        (attempt,) = log.execution(hold).attempts
        assert attempt.started_ms == (log.now_ms if kept_ms is None else kept_ms)


@pytest.mark.parametrize(
    ("level", "reported_ms", "kept_ms"), [(8, 5, 5), (8, -5, 0), (8, 3_500, 3_000), (7, 5, 3_000)]
)
def test_reported_start_time_replaces_that_of_the_first_heartbeat(log, level, reported_ms, kept_ms):
    log.apply(RaiseLevel(1, level))
    hold, token = log.claimed()
    claimed_ms = log.now_ms
    log.pass_ms(3_000)
    log.start(hold, token)
    log.pass_ms(1_000)
    log.succeed(hold, token, started_ms=claimed_ms + reported_ms)
    assert log.execution(hold).latest.started_ms == claimed_ms + kept_ms


def test_oversized_result_is_rejected_and_the_lease_is_kept(log):
    hold, token = log.claimed()
    too_large = bytes(bounds.MAX_RESULT_BYTES + 1)
    assert log.succeed(hold, token, result=too_large) is ItemResult.TOO_LARGE
    assert log.execution(hold).state is ExecutionState.LEASED


def test_overlong_error_type_message_and_backtrace_are_truncated(log):
    hold, token = log.claimed()
    backtrace = "outermost" + "b" * 10_000 + "innermost"
    log.fail(hold, token, error_type="E" * 10_000, message="m" * 10_000, backtrace=backtrace)
    (attempt,) = log.execution(hold).attempts
    assert len(attempt.error.error_type) == bounds.MAX_ERROR_TYPE_CHARS
    assert len(attempt.error.message) == bounds.MAX_ERROR_MESSAGE_CHARS
    assert attempt.error.backtrace == backtrace[-bounds.MAX_BACKTRACE_CHARS :]


def test_each_attempt_stores_only_its_own_error(log):
    hold, token = log.claimed()
    log.fail(hold, token, error_type="ValueError", backtrace="line 1")
    log.fail(hold, log.claim_when_due(hold))
    log.succeed(hold, log.claim_when_due(hold))
    first, second, third = log.execution(hold).attempts
    assert (first.error.error_type, first.error.backtrace) == ("ValueError", "line 1")
    assert second.error is third.error is None


# Retries and dead letters


def test_a_failure_is_retried_after_the_backoff_of_the_policy(log):
    hold, token = log.claimed()
    log.fail(hold, token, error_type="ValueError", message="no")
    execution = log.execution(hold)
    assert execution.state is ExecutionState.SCHEDULED
    assert execution.due_ms == log.now_ms + 1_000
    assert execution.attempts[0].error.message == "no"
    log.fail(hold, log.claim_when_due(hold))
    assert execution.due_ms == log.now_ms + 2_000


def test_retry_after_in_a_failure_overrides_the_backoff_policy(log):
    hold, token = log.claimed()
    log.fail(hold, token, retry_after_ms=0)
    assert log.execution(hold).due_ms == log.now_ms


def test_huge_retry_after_is_clamped_to_the_maximum_duration(log):
    hold, token = log.claimed()
    log.fail(hold, token, retry_after_ms=2**62)
    assert log.execution(hold).due_ms == log.now_ms + bounds.MAX_DURATION_MS


def test_non_retryable_failure_makes_a_dead_letter_at_once(log):
    hold, token = log.claimed()
    log.fail(hold, token, non_retryable=True)
    execution = log.execution(hold)
    assert execution.state is ExecutionState.DEAD
    assert execution.reason == "non_retryable"
    assert execution.job.state is JobState.COMPLETED


def test_error_type_listed_as_non_retryable_makes_a_dead_letter_at_once(log):
    policy = RetryPolicy(5, non_retryable_errors=("ValueError", "KeyError"))
    hold, token = log.claimed(retry=policy)
    log.fail(hold, token, error_type="KeyError")
    execution = log.execution(hold)
    assert execution.state is ExecutionState.DEAD
    assert (execution.reason, execution.attempts_used) == ("non_retryable_error", 1)


@pytest.mark.parametrize(
    "error_type", ["", "valueerror", "ValueErro", "ValueErrors", "m.ValueError"]
)
def test_non_retryable_error_types_must_match_exactly(log, error_type):
    hold, token = log.claimed(retry=RetryPolicy(5, non_retryable_errors=("ValueError",)))
    log.fail(hold, token, error_type=error_type)
    assert log.execution(hold).state is ExecutionState.SCHEDULED


def test_lease_expiries_exhaust_attempts_even_with_non_retryable_error_types(log):
    hold, token = log.claimed(retry=RetryPolicy(2, 0, non_retryable_errors=("ValueError",)))
    log.expire(hold, token)
    log.expire(hold, log.claim_when_due(hold))
    assert log.execution(hold).reason == "attempts_exhausted:lease_expired"


@pytest.mark.parametrize("max_attempts", [1, 2, 5])
@pytest.mark.parametrize("way", ["fail", "expire", "time out", "mixed"])
def test_job_starts_exactly_max_attempts_times_however_its_attempts_end(log, max_attempts, way):
    hold = log.create(retry=RetryPolicy(max_attempts=max_attempts), delay_ms=10)
    starts = 0
    while log.execution(hold).state is ExecutionState.SCHEDULED:
        token = log.claim_when_due(hold)
        starts += 1
        if way == "fail" or (way == "mixed" and starts % 2):
            log.fail(hold, token)
        else:
            log.expire(hold, token, timed_out=way == "time out")
    assert starts == max_attempts
    execution = log.execution(hold)
    assert execution.state is ExecutionState.DEAD
    assert execution.reason.startswith("attempts_exhausted:")
    assert log.machine.counters.died == 1


def test_execution_whose_leases_always_expire_becomes_a_dead_letter(log):
    hold = log.create(retry=RetryPolicy(max_attempts=5, initial_ms=100, jitter_pct=0))
    for used in range(1, 6):
        token = log.claim_when_due(hold)
        assert log.execution(hold).attempts_used == used, "counted at the claim"
        log.pass_ms(10_000)
        log.expire(hold, token)
        if used < 5:
            assert log.execution(hold).due_ms == log.now_ms + 100 * 2 ** (used - 1)
    execution = log.execution(hold)
    assert execution.state is ExecutionState.DEAD
    assert execution.reason == "attempts_exhausted:lease_expired"
    assert outcomes(log, hold) == [Outcome.LEASE_EXPIRED] * 5


def test_only_the_latest_attempts_are_kept_with_their_numbers(log):
    hold = log.create(retry=RetryPolicy(max_attempts=100, initial_ms=0))
    for _ in range(bounds.ATTEMPTS_KEPT + 10):
        log.fail(hold, log.claim_when_due(hold), message="again")
    attempts = log.execution(hold).attempts
    assert [attempt.number for attempt in attempts] == list(range(11, bounds.ATTEMPTS_KEPT + 11))
    assert log.execution(hold).attempts_used == bounds.ATTEMPTS_KEPT + 10


# Release


def test_released_execution_is_due_at_once_and_uses_no_attempt(log):
    hold, token = log.claimed()
    log.pass_ms(30)
    assert log.release(hold, token) is ItemResult.ACCEPTED
    execution = log.execution(hold)
    assert (execution.state, execution.due_ms) == (ExecutionState.SCHEDULED, log.now_ms)
    assert execution.attempts_used == 0
    assert outcomes(log, hold) == [Outcome.RELEASED]
    assert log.release(hold, token) is ItemResult.DUPLICATE


def test_token_is_stale_after_a_release(log):
    hold, token = log.claimed()
    log.release(hold, token)
    assert log.succeed(hold, token) is ItemResult.STALE
    assert log.fail(hold, token) is ItemResult.STALE
    assert log.execution(hold).attempts_used == 0
    assert log.claim_when_due(hold) > token


def test_release_after_lease_expiry_refunds_the_attempt(log):
    hold, token = log.claimed()
    log.expire(hold, token)
    assert log.release(hold, token) is ItemResult.ACCEPTED
    assert log.execution(hold).attempts_used == 0
    assert log.execution(hold).due_ms == log.now_ms


# Expiry


@pytest.mark.parametrize(
    ("timed_out", "outcome"), [(False, Outcome.LEASE_EXPIRED), (True, Outcome.TIMED_OUT)]
)
def test_lease_expiry_schedules_a_retry_with_backoff(log, timed_out, outcome):
    hold, token = log.claimed()
    assert log.expire(hold, token, timed_out) is ItemResult.ACCEPTED
    execution = log.execution(hold)
    assert execution.state is ExecutionState.SCHEDULED
    assert execution.due_ms == log.now_ms + 1_000
    assert outcomes(log, hold) == [outcome]
    assert log.expire(hold, token, timed_out) is ItemResult.DUPLICATE


def test_lease_expiry_is_ignored_after_a_completion_or_a_newer_lease(log):
    hold, token = log.claimed()
    log.apply(Succeed([Success(*hold, token)]), Expire([(*hold, token, False)]))
    assert log.applied.results == [[ItemResult.ACCEPTED], [ItemResult.FINISHED]]
    other, old = log.claimed()
    log.release(other, old)
    fresh = log.claim_when_due(other)
    assert log.expire(other, old) is ItemResult.STALE
    assert log.execution(other).token == fresh
    assert log.execution(other).state is ExecutionState.LEASED
