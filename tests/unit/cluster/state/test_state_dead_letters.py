"""Dead letters: their reasons, replay and purge."""

import pytest

from timeball.cluster.state.model import dead_reasons
from timeball.cluster.state.model.attempts import Outcome
from timeball.cluster.state.model.records import ExecutionState, JobState, OutcomeKind
from timeball.cluster.state.schema.definitions import Every, RetryPolicy, Timetable
from timeball.cluster.state.schema.feature_levels import SUPPORTED_LEVEL
from timeball.cluster.state.schema.operations import ExpireHistory, RaiseLevel
from timeball.cluster.state.schema.results import ItemResult


def dead(log, **job):
    hold, token = log.claimed(**job)
    log.fail(hold, token, non_retryable=True, message="poison")
    return hold, token


def test_dead_letter_replay_resets_attempts_and_keeps_the_history(log):
    hold, _ = dead(log, retry=RetryPolicy(max_attempts=2, initial_ms=0))
    log.pass_ms(1_000)
    assert log.replay(hold) is ItemResult.ACCEPTED
    execution = log.execution(hold)
    assert (execution.state, execution.due_ms) == (ExecutionState.SCHEDULED, log.now_ms)
    assert (execution.attempts_used, execution.reason, execution.finished_ms) == (0, "", 0)
    assert execution.job.state is JobState.ACTIVE
    assert execution.attempts[0].error.message == "poison"
    for _ in range(2):
        log.fail(hold, log.claim_when_due(hold))
    assert execution.state is ExecutionState.DEAD
    assert [attempt.number for attempt in execution.attempts] == [1, 2, 3]
    assert execution.job.state is JobState.COMPLETED


def test_only_dead_executions_can_be_replayed(log):
    hold, token = log.claimed()
    assert log.replay(hold) is ItemResult.NOT_DEAD
    log.succeed(hold, token)
    assert log.replay(hold) is ItemResult.NOT_DEAD
    assert log.replay((1, 1)) is ItemResult.UNKNOWN


def test_replay_with_a_token_does_not_apply_to_a_later_failure(log):
    hold, token = dead(log)
    assert log.replay(hold, token + 1) is ItemResult.NOT_DEAD
    assert log.replay(hold, token) is ItemResult.ACCEPTED
    later = log.claim_when_due(hold)
    log.fail(hold, later, non_retryable=True)
    assert log.replay(hold, token) is ItemResult.NOT_DEAD, "a repeat gives no second budget"
    assert log.execution(hold).state is ExecutionState.DEAD
    assert log.replay(hold, later) is ItemResult.ACCEPTED


def test_dead_letter_of_a_cancelled_job_can_be_purged_but_not_replayed(log):
    hold, _ = log.claimed(retry=RetryPolicy(1), timetable=Timetable((Every(1_000, 0),)))
    log.fail(hold, log.execution(hold).token)
    log.cancel(hold)
    assert log.replay(hold) is ItemResult.JOB_CANCELLED
    assert log.purge(hold) is ItemResult.ACCEPTED
    assert log.execution(hold) is None


def test_dead_letter_of_a_cancelled_job_outlasts_a_compaction(log):
    log.apply(RaiseLevel(log.machine.level, SUPPORTED_LEVEL))
    log.settings(keep_finished_ms=1_000)
    hold, _ = log.claimed(retry=RetryPolicy(1), timetable=Timetable((Every(1_000, 0),)))
    log.fail(hold, log.execution(hold).token)
    log.cancel(hold)
    log.pass_ms(60_000)
    log.apply(ExpireHistory(log.now_ms, failures=True))
    assert log.execution(hold) in log.machine.dead


def test_purge_deletes_the_execution_and_its_job_and_a_repeat_finds_nothing(log):
    hold, token = dead(log, queue="gone")
    before = log.machine.digest()
    assert log.purge(hold, token) is ItemResult.ACCEPTED
    assert log.machine.digest() != before
    assert log.execution(hold) is None
    assert log.machine.job(hold[0]) is None
    assert "gone" not in log.machine.queues
    assert log.machine._store.dead_bytes == 0
    assert log.purge(hold, token) is ItemResult.UNKNOWN
    assert (log.machine.counters.died, log.machine.counters.purged) == (1, 1)


def test_purge_with_a_token_spares_an_execution_that_failed_again_since(log):
    hold, token = dead(log)
    log.replay(hold)
    log.fail(hold, log.claim_when_due(hold), non_retryable=True, message="another")
    assert log.purge(hold, token) is ItemResult.NOT_DEAD
    assert log.execution(hold).state is ExecutionState.DEAD


def test_only_dead_executions_can_be_purged(log):
    hold, token = log.claimed()
    assert log.purge(hold) is ItemResult.NOT_DEAD
    log.succeed(hold, token)
    assert log.purge(hold, token) is ItemResult.NOT_DEAD
    assert log.execution(hold).state is ExecutionState.SUCCEEDED
    assert log.machine.counters.purged == 0


def test_purged_occurrence_stays_in_the_schedule_history_and_the_job_continues(log):
    hold, token = log.claimed(retry=RetryPolicy(1), timetable=Timetable((Every(1_000, 0),)))
    log.fail(hold, token)
    assert log.purge(hold) is ItemResult.ACCEPTED
    job = log.machine.job(hold[0])
    assert job.state is JobState.ACTIVE
    (recorded,) = job.recurrence.history
    assert (recorded.first_ms, recorded.kind) == (hold[1], OutcomeKind.FIRED)


# Reasons


def test_every_dead_letter_reason_is_in_the_reasons_table(log):
    """The reasons that are stored equal those that are documented and can be filtered by."""
    found = set()
    for ending in ("failed", "lease_expired", "timed_out", "fatal", "by policy"):
        policy = RetryPolicy(1, non_retryable_errors=("Poison",))
        hold, token = log.claimed(retry=policy)
        if ending in ("lease_expired", "timed_out"):
            log.expire(hold, token, ending == "timed_out")
        else:
            error_type = "Poison" if ending == "by policy" else "E"
            log.fail(hold, token, error_type=error_type, non_retryable=ending == "fatal")
        found.add(log.execution(hold).reason)
    assert found == set(dead_reasons.REASONS)


@pytest.mark.parametrize("outcome", [Outcome.FAILED, Outcome.LEASE_EXPIRED, Outcome.TIMED_OUT])
def test_dead_letter_reason_prefix_matches_only_its_own_family(outcome):
    reason = dead_reasons.EXHAUSTED_BY[outcome]
    assert dead_reasons.matches_reason(reason, dead_reasons.ATTEMPTS_EXHAUSTED)
    assert dead_reasons.matches_reason(reason, reason)
    assert not dead_reasons.matches_reason(reason, "attempts")
    assert not dead_reasons.matches_reason(
        dead_reasons.NON_RETRYABLE_ERROR, dead_reasons.NON_RETRYABLE
    )
