"""Queue settings: how they limit leases, and how they change."""

import pytest

from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import bounds
from timeball.cluster.state.schema.create_result import CreateStatus
from timeball.cluster.state.schema.definitions import Every, Options, RetryPolicy, Timetable
from timeball.cluster.state.schema.operations import (
    CancelJobs,
    Claim,
    ConfigureQueue,
    CreateJobs,
    NewJob,
    PutJob,
    TriggerJob,
)
from timeball.cluster.state.schema.results import ChangeStatus, ItemResult, TriggerStatus
from timeball.cluster.state.schema.settings import QueueChange, QueueSettings, RateLimit

ONCE = RetryPolicy(1)
AGAIN = RetryPolicy(9, 0, 100, 0, 0)


def configure(log, queue="mail", *, version=-1, **change):
    return log.apply(ConfigureQueue(queue, version, QueueChange(**change)))[0]


def of_key(key, **rest):
    return {"options": Options(key, tags=("tag",)), **rest}


def leased(log, *holds):
    """Which of these executions a claim is granted."""
    return [bool(token) for token in log.claim(*holds)]


def settings_of(log, queue="mail"):
    return log.machine.configured[queue].settings


# How a lease ends


def succeeds(log, hold, token):
    assert log.succeed(hold, token) is ItemResult.ACCEPTED


def fails(log, hold, token):
    assert log.fail(hold, token) is ItemResult.ACCEPTED


def dies(log, hold, token):
    assert log.fail(hold, token, non_retryable=True) is ItemResult.ACCEPTED


def is_released(log, hold, token):
    assert log.release(hold, token) is ItemResult.ACCEPTED


def expires(log, hold, token):
    assert log.expire(hold, token) is ItemResult.ACCEPTED


def is_cancelled(log, hold, token):
    log.apply(CancelJobs([hold[0]]))
    assert log.release(hold, token) is ItemResult.ACCEPTED


def succeeds_after_a_start(log, hold, token):
    log.start(hold, token)
    succeeds(log, hold, token)


ENDS = [
    *(succeeds, succeeds_after_a_start, fails, dies, is_released, expires, is_cancelled),
]


@pytest.mark.parametrize("end", ENDS)
def test_max_concurrency_limits_the_leases_of_a_queue(log, end):
    configure(log, max_concurrency=2)
    holds = [log.create(retry=AGAIN) for _ in range(4)]
    first, second, *refused = log.claim(*holds)
    assert first
    assert second
    assert refused == [0, 0]
    assert log.claim(*holds[2:]) == [0, 0]
    end(log, holds[0], first)
    assert leased(log, *holds[2:]) == [True, False]


@pytest.mark.parametrize("end", ENDS)
def test_max_concurrency_per_key_limits_the_leases_of_each_key(log, end):
    configure(log, max_concurrency_per_key=1)
    one, other = log.create(retry=AGAIN, **of_key("a")), log.create(**of_key("a"))
    elsewhere, *without = log.create(**of_key("b")), *(log.create(**of_key("")) for _ in "12")
    (token,) = log.claim(one)
    assert leased(log, other, elsewhere, *without, log.create()) == [False, *[True] * 4]
    assert log.machine.queues["mail"].leased_by_key == {"a": 1, "b": 1}
    end(log, one, token)
    assert leased(log, other) == [True]


def test_late_success_of_an_expired_lease_does_not_free_a_second_slot(log):
    configure(log, max_concurrency=1, max_concurrency_per_key=1)
    one, other = (log.create(retry=AGAIN, **of_key("a")) for _ in range(2))
    (token,) = log.claim(one)
    log.expire(one, token)
    assert leased(log, other) == [True]
    assert log.succeed(one, token) is ItemResult.ACCEPTED, "late, but not claimed since"
    assert leased(log, log.create(**of_key("a"))) == [False]


def test_concurrency_keys_and_limits_are_separate_per_queue(log):
    configure(log, max_concurrency_per_key=1)
    holds = [log.create(queue=queue, **of_key("a")) for queue in ("mail", "sms", "sms")]
    assert leased(log, *holds) == [True, True, True]


def test_replayed_execution_counts_toward_concurrency_only_when_leased(log):
    configure(log, max_concurrency=1)
    hold, token = log.claimed(retry=ONCE)
    dies(log, hold, token)
    log.replay(hold)
    assert leased(log, log.create()) == [True]
    assert leased(log, hold) == [False]


def test_concurrency_limit_counts_leases_granted_earlier_in_the_same_entry(log):
    configure(log, max_concurrency=3)
    holds = [log.create() for _ in range(5)]
    one, other = log.apply(Claim("a", "", 1_000, holds[:2]), Claim("b", "", 1_000, holds[2:]))
    assert [bool(token) for token in one + other] == [True, True, True, False, False]


def test_lowered_concurrency_limit_keeps_leases_and_blocks_new_ones_until_met(log):
    holds = [log.create() for _ in range(4)]
    tokens = log.claim(*holds[:3])
    configure(log, max_concurrency=1)
    assert log.machine.queues["mail"].leased == 3
    for hold, token in zip(holds[:2], tokens[:2], strict=True):
        succeeds(log, hold, token)
        assert leased(log, holds[3]) == [False]
    succeeds(log, holds[2], tokens[2])
    assert leased(log, holds[3]) == [True]


def test_new_per_key_limit_counts_leases_granted_before_it(log):
    one, other = log.create(**of_key("a")), log.create(**of_key("a"))
    log.claim(one)
    configure(log, max_concurrency_per_key=1)
    assert leased(log, other) == [False]


def test_concurrency_counts_survive_a_snapshot(log):
    holds = [log.create(**of_key(key)) for key in "aab"]
    log.claim(holds[0])
    configure(log, max_concurrency_per_key=1, max_concurrency=2)
    other = StateMachine()
    other.load(list(log.machine.dump()))
    assert other.queues["mail"] == log.machine.queues["mail"]
    log.machine = other
    assert leased(log, holds[1], holds[2]) == [False, True]


def test_paused_queue_accepts_jobs_but_grants_no_leases(log):
    hold, token = log.claimed()
    configure(log, state="paused")
    waiting = log.create()
    assert leased(log, waiting) == [False]
    succeeds(log, hold, token)
    configure(log, state="active")
    assert leased(log, waiting) == [True]


def test_draining_queue_rejects_new_jobs_and_still_leases_existing_ones(log):
    waiting = log.create()
    timetable = Timetable((Every(1_000, 0),))
    recurring, nominal_ms = log.create(timetable=timetable, first_ms=log.now_ms)
    known = log.create(idempotency_key="k", fingerprint=b"f")
    configure(log, state="draining")
    new = NewJob("mail", b"\xc0")
    assert [created.status for created in log.create_all(new, new)] == [CreateStatus.DRAINING] * 2
    (elsewhere,) = log.create_all(NewJob("sms", b"\xc0"))
    assert elsewhere.status is CreateStatus.CREATED
    (again,) = log.create_all(NewJob("mail", b"\xc0", idempotency_key="k", fingerprint=b"f"))
    assert (again.status, again.job) == (CreateStatus.DUPLICATE, known[0])
    put = PutJob("nightly", NewJob("mail", b"\xc0", log.now_ms, timetable=timetable))
    assert log.apply(put)[0].status is ChangeStatus.DRAINING
    assert log.apply(TriggerJob(recurring))[0].status is TriggerStatus.CREATED
    assert leased(log, waiting, (recurring, nominal_ms)) == [True, True]


def test_create_rejected_by_a_draining_queue_can_be_retried_with_its_request_id(log):
    configure(log, state="draining")
    log.apply(CreateJobs("r1", [NewJob("mail", b"\xc0")]))
    configure(log, state="active")
    (answer,) = log.apply(CreateJobs("r1", [NewJob("mail", b"\xc0")]))
    assert not answer.repeated
    assert answer.jobs[0].status is CreateStatus.CREATED


# The rate limit


def test_rate_limit_allows_a_burst_and_then_its_steady_rate(log):
    configure(log, rate_limit=RateLimit(2, 1_000, 3))
    holds = [log.create() for _ in range(9)]
    assert leased(log, *holds) == [True] * 3 + [False] * 6
    log.pass_ms(499)
    assert leased(log, *holds[3:]) == [False] * 6
    log.pass_ms(1)
    assert leased(log, *holds[3:]) == [True] + [False] * 5
    log.pass_ms(60_000)
    assert leased(log, *holds[4:]) == [True] * 3 + [False] * 2, "no more than the burst"


def test_rate_limit_with_a_fractional_interval_holds_over_time(log):
    configure(log, rate_limit=RateLimit(7, 1_000, 1))
    granted = 0
    for _ in range(3_000):
        log.pass_ms(1)
        granted += leased(log, log.create())[0]
    assert granted == 1 + 7 * 3 - 1, "the first at once, and the 21st after 2,858 ms"


def test_clock_step_back_does_not_refill_the_rate_limit(log):
    configure(log, rate_limit=RateLimit(1, 1_000, 1))
    one, other = log.create(), log.create()
    assert leased(log, one) == [True]
    log.pass_ms(-5_000)
    assert leased(log, other) == [False]
    log.pass_ms(5_999)
    assert leased(log, other) == [False]
    log.pass_ms(1)
    assert leased(log, other) == [True]


def test_rate_limit_charges_released_leases_but_not_rejected_claims(log):
    configure(log, rate_limit=RateLimit(1, 1_000, 2), max_concurrency=1)
    one, other = log.create(), log.create()
    first, refused = log.claim(one, other)
    assert not refused, "the bucket holds one more, and is not charged for this"
    is_released(log, one, first)
    assert leased(log, other) == [True]
    configure(log, max_concurrency=0)
    assert leased(log, one) == [False]


def test_changing_queue_settings_does_not_refill_the_rate_limit(log):
    configure(log, rate_limit=RateLimit(1, 1_000, 3))
    holds = [log.create() for _ in range(8)]
    assert leased(log, *holds[:3]) == [True] * 3
    configure(log, max_concurrency=100)
    assert leased(log, holds[3]) == [False]
    configure(log, rate_limit=RateLimit(1, 1_000, 4))
    assert leased(log, holds[3], holds[4]) == [True, False], "the burst is one larger"
    configure(log, rate_limit=RateLimit(10, 100, 2))
    assert leased(log, holds[4]) == [False]


# Settings


def test_queue_settings_update_is_partial_and_increments_the_version(log):
    first = configure(log, max_concurrency=4)
    assert (first.status, first.version) == (ChangeStatus.CHANGED, 1)
    assert log.applied.queues == ["mail"]
    second = configure(log, version=1, state="paused", rate_limit=RateLimit(1, 1, 1))
    assert second.settings == QueueSettings("paused", 4, 0, RateLimit(1, 1, 1))
    assert second.version == 2
    stale = configure(log, version=1, state="active")
    assert (stale.status, stale.version) == (ChangeStatus.OTHER_VERSION, 2)
    again = configure(log, version=2, max_concurrency=4)
    assert (again.status, again.version) == (ChangeStatus.UNCHANGED, 2)
    assert log.applied.queues == []
    assert settings_of(log) == second.settings


def test_default_queue_settings_are_not_stored_and_versions_are_never_reused(log):
    configure(log, max_concurrency=4)
    back = configure(log, max_concurrency=0, rate_limit=RateLimit(0, 0, 0))
    assert (back.status, back.version, back.settings) == (
        *(ChangeStatus.CHANGED, 0),
        QueueSettings(),
    )
    assert not log.machine.configured
    assert configure(log, version=0, max_concurrency=4).version == 3


def test_queue_settings_outlive_the_jobs_of_the_queue(log):
    log.settings(keep_finished=0)
    configure(log, max_concurrency=1)
    hold, token = log.claimed()
    succeeds(log, hold, token)
    log.apply()
    assert "mail" not in log.machine.queues
    assert leased(log, log.create(), log.create()) == [True, False]


@pytest.mark.parametrize(
    "change",
    [
        {"state": "closed"},
        {"max_concurrency": bounds.MAX_CONCURRENCY + 1},
        {"max_concurrency": -2},
        {"max_concurrency_per_key": bounds.MAX_CONCURRENCY + 1},
        {"rate_limit": RateLimit(bounds.MAX_RATE + 1, 1, 1)},
        {"rate_limit": RateLimit(-1, 1, 1)},
        {"rate_limit": RateLimit(1, 0, 1)},
        {"rate_limit": RateLimit(1, bounds.MAX_RATE_PERIOD_MS + 1, 1)},
        {"rate_limit": RateLimit(1, 1, -1)},
        {"rate_limit": RateLimit(1, 1, bounds.MAX_RATE + 1)},
    ],
)
def test_out_of_range_queue_settings_are_rejected(log, change):
    assert configure(log, **change).status is ChangeStatus.INVALID
    assert not log.machine.configured


@pytest.mark.parametrize("name", ["", "x" * (bounds.MAX_QUEUE_CHARS + 1)])
def test_configuring_a_queue_with_an_invalid_name_is_rejected(log, name):
    assert configure(log, name, state="paused").status is ChangeStatus.INVALID


def test_number_of_configured_queues_is_limited(log, monkeypatch):
    monkeypatch.setattr(bounds, "MAX_CONFIGURED_QUEUES", 2)
    for name in ("a", "b"):
        assert configure(log, name, state="paused").status is ChangeStatus.CHANGED
    assert configure(log, "c", state="paused").status is ChangeStatus.FULL
    assert configure(log, "a", state="draining").status is ChangeStatus.CHANGED
    configure(log, "b", state="active")
    assert configure(log, "c", state="paused").status is ChangeStatus.CHANGED
