"""Idempotency keys: windows, scopes, duplicates refused, and keys held until the job has ended."""

import itertools
import sys

import pytest

from timeball.cluster.state.indexes.idempotency_keys import IdempotencyKey, IdempotencyKeys
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import JobState
from timeball.cluster.state.schema import bounds
from timeball.cluster.state.schema.create_result import CreateStatus
from timeball.cluster.state.schema.definitions import Every, KeyRule, RetryPolicy, Timetable
from timeball.cluster.state.schema.operations import (
    Advance,
    AdvanceTimetables,
    CreateJobs,
    NewJob,
    PutJob,
)
from timeball.cluster.state.schema.results import (
    AdvanceResult,
    CancelStatus,
    ChangeStatus,
    ItemResult,
)

CREATED, DUPLICATE = CreateStatus.CREATED, CreateStatus.DUPLICATE
UNTIL_ENDED = KeyRule(until_ended=True)
EVERY = Timetable((Every(1_000, 0),))


def keyed(key="k", rule=None, queue="q", **rest):
    rest = {"fingerprint": b"f", **rest}
    return NewJob(queue, b"", idempotency_key=key, key_rule=rule, **rest)


def create_keyed(log, *args, **rest):
    (answer,) = log.create_all(keyed(*args, **rest))
    return answer


def reloaded(log):
    """The same log, with its state restored from a snapshot."""
    machine = StateMachine()
    machine.load(list(log.machine.dump()))
    assert machine.digest() == log.machine.digest()
    log.machine = machine
    return log


# Windows


@pytest.mark.parametrize("restart", [False, True])
def test_each_idempotency_key_expires_after_its_own_window(log, restart):
    windows = {"short": 1_000, "long": 5_000, "odd": 1_023}
    first = {
        key: create_keyed(log, key, KeyRule(window_ms)).job for key, window_ms in windows.items()
    }
    first["plain"] = create_keyed(log, "plain").job
    for _ in range(6):
        log.pass_ms(999)
        if restart:
            reloaded(log)
        for key, window_ms in {**windows, "plain": 86_400_000}.items():
            over = log.now_ms >= log.machine.job(first[key]).created_ms + window_ms
            answer = create_keyed(log, key, KeyRule(window_ms if key != "plain" else 0))
            assert answer.status is (CREATED if over else DUPLICATE), key
            assert (answer.job != first[key]) is over
            first[key] = answer.job
        log.pass_ms(1)


def test_idempotency_window_is_fixed_at_creation_despite_later_settings(log):
    log.settings(idempotency_window_ms=5_000)
    first = create_keyed(log, "a")
    log.settings(idempotency_window_ms=1_000)
    log.pass_ms(4_999)
    assert create_keyed(log, "a").job == first.job
    log.settings(idempotency_window_ms=90_000)
    log.pass_ms(1)
    assert create_keyed(log, "a").status is CREATED


def test_duplicate_create_does_not_extend_the_idempotency_window(log):
    create_keyed(log, "a", KeyRule(1_000))
    log.pass_ms(900)
    assert create_keyed(log, "a", KeyRule(10_000)).status is DUPLICATE
    log.pass_ms(100)
    assert create_keyed(log, "a", KeyRule(1_000)).status is CREATED


def test_idempotency_window_above_the_cluster_maximum_is_rejected(log):
    log.settings(idempotency_max_window_ms=5_000)
    assert create_keyed(log, "a", KeyRule(5_001)).status is CreateStatus.INVALID
    assert create_keyed(log, "a", KeyRule(5_000)).status is CREATED


@pytest.mark.parametrize("rule", [KeyRule(-1), KeyRule(1, until_ended=True)], ids=repr)
def test_invalid_idempotency_rule_creates_no_job(log, rule):
    assert create_keyed(log, "a", rule).status is CreateStatus.INVALID
    assert log.machine.queues == {}


def test_idempotency_rule_without_a_key_creates_no_job(log):
    assert create_keyed(log, "", UNTIL_ENDED).status is CreateStatus.INVALID


def test_named_job_with_an_idempotency_key_is_invalid(log):
    for new in (keyed("k", timetable=EVERY), keyed("", UNTIL_ENDED, timetable=EVERY)):
        assert log.apply(PutJob("n", new))[0].status is ChangeStatus.INVALID


def test_expired_idempotency_keys_of_each_window_are_trimmed_in_bounded_steps(log):
    for batch in range(10):
        rules = [KeyRule(1_000), KeyRule(9_000)]
        log.create_all(*[keyed(f"{batch}-{n}", rules[n % 2]) for n in range(200)])
    assert log.machine.keys.windowed == 2_000
    log.pass_ms(1_000)
    sizes = [2_000]
    while sizes[-1] > 1_000:
        log.apply()
        sizes.append(log.machine.keys.windowed)
    assert all(a - b <= bounds.TRIM_STEP for a, b in itertools.pairwise(sizes))
    assert sizes[-1] == 1_000
    assert create_keyed(log, "0-1", KeyRule(9_000)).status is DUPLICATE
    log.pass_ms(8_000)
    for _ in range(5):
        log.apply()
    assert log.machine.keys.windowed == 0
    assert log.machine.counters.keys_forgotten == 0


def test_expired_idempotency_key_stays_in_memory_at_most_twice_its_window(log):
    create_keyed(log, "long", KeyRule(2_047))
    create_keyed(log, "short", KeyRule(1_024))
    log.pass_ms(1_024)
    assert create_keyed(log, "short", KeyRule(1_024)).status is CREATED
    log.pass_ms(1_022)
    log.apply()
    assert log.machine.keys.windowed == 3
    log.pass_ms(1)
    log.apply()
    assert log.machine.keys.windowed == 1
    assert create_keyed(log, "short", KeyRule(1_024)).status is DUPLICATE, (
        "removing the older record keeps the newer"
    )


def test_oldest_idempotency_key_is_evicted_and_counted_across_window_lengths(log):
    log.settings(idempotency_keys=2)
    create_keyed(log, "a", KeyRule(9_000_000))
    create_keyed(log, "b", KeyRule(5_000))
    create_keyed(log, "c", KeyRule(9_000_000))
    assert log.machine.counters.keys_forgotten == 1
    assert create_keyed(log, "b").status is DUPLICATE
    assert create_keyed(log, "a").status is CREATED
    assert log.machine.counters.keys_forgotten == 2


def test_newer_record_of_a_reused_idempotency_key_wins_after_a_restart(log):
    """They are in different expiry queues, and a snapshot defines no order between those."""
    log.create_all(*[keyed(f"x{n}", KeyRule(4_100)) for n in range(2)])
    create_keyed(log, "k", KeyRule(4_096))
    log.pass_ms(4_096)
    later = create_keyed(log, "k", KeyRule(3_000))
    assert later.status is CREATED
    assert log.machine.keys.windowed == 4
    assert create_keyed(reloaded(log), "k").job == later.job


# Scopes


@pytest.mark.parametrize("until_ended", [False, True])
def test_queue_scoped_idempotency_key_applies_only_within_its_queue(log, until_ended):
    here = KeyRule(within_queue=True, until_ended=until_ended)
    mail, sms = (create_keyed(log, "k", here, queue) for queue in ("mail", "sms"))
    whole = create_keyed(log, "k", KeyRule(until_ended=until_ended), "mail")
    assert len({mail.job, sms.job, whole.job}) == 3
    reloaded(log)
    for queue, first in (("mail", mail), ("sms", sms)):
        assert (
            create_keyed(log, "k", here, queue).status,
            create_keyed(log, "k", here, queue).job,
        ) == (
            DUPLICATE,
            first.job,
        )
    assert create_keyed(log, "k", None, "mail").job == whole.job


def test_queue_name_and_scoped_key_cannot_collide_by_concatenation(log):
    here = KeyRule(within_queue=True)
    assert create_keyed(log, "bc", here, "a").job != create_keyed(log, "c", here, "ab").job


# Rejected duplicates


def test_duplicate_is_rejected_when_the_create_asks_for_it(log):
    first = create_keyed(log, "k")
    answer = create_keyed(log, "k", KeyRule(reject=True))
    assert (answer.status, answer.job) == (CreateStatus.REJECTED, first.job)
    assert (log.machine.counters.rejected, log.machine.counters.duplicates) == (1, 0)
    assert create_keyed(log, "k").status is DUPLICATE, (
        "only the request that asks for it is rejected"
    )


def test_reused_key_with_different_content_is_an_error_under_every_duplicate_rule(log):
    create_keyed(log, "k")
    for rule in (KeyRule(reject=True), UNTIL_ENDED, None):
        assert create_keyed(log, "k", rule, fingerprint=b"g").status is CreateStatus.KEY_REUSED


def test_create_that_rejects_duplicates_can_be_repeated_with_its_request_id(log):
    new = keyed("k", KeyRule(reject=True))
    (first,) = log.create_all(new, request_id="r")
    (again,) = log.create_all(new, request_id="r")
    assert (again.status, again.job) == (CREATED, first.job)


def test_rejected_duplicate_can_be_retried_later_with_the_same_request_id(log):
    create_keyed(log, "k", KeyRule(1_000))
    new = keyed("k", KeyRule(reject=True))
    assert log.create_all(new, request_id="r")[0].status is CreateStatus.REJECTED
    log.pass_ms(1_000)
    assert log.create_all(new, request_id="r")[0].status is CREATED


# Until the job has ended


def end_success(log, hold, token):
    log.succeed(hold, token)


def end_dead(log, hold, token):
    log.fail(hold, token, non_retryable=True)


def end_cancel(log, hold, token):
    log.release(hold, token)
    log.cancel(hold)


@pytest.mark.parametrize("end", [end_success, end_dead, end_cancel])
@pytest.mark.parametrize("restart", [False, True])
def test_unique_key_is_held_until_its_job_ends_and_then_released_at_once(log, end, restart):
    first = create_keyed(log, "k", UNTIL_ENDED)
    hold = first.job, first.nominal_ms
    log.pass_ms(40 * 86_400_000)
    assert create_keyed(log, "k", UNTIL_ENDED).job == first.job, "no window ends it"
    (token,) = log.claim(hold)
    log.start(hold, token)
    if restart:
        reloaded(log)
    assert create_keyed(log, "k", UNTIL_ENDED).job == first.job
    end(log, hold, token)
    assert log.machine.keys.held == 0
    second = create_keyed(log, "k", UNTIL_ENDED)
    assert second.status is CREATED
    assert (log.machine.job(first.job).idempotency_key, log.machine.keys.held) == ("k", 1)
    assert log.machine.key_of(log.machine.job(first.job)) is None
    assert log.machine.key_of(log.machine.job(second.job)).job == second.job


def test_unique_key_stays_held_while_its_job_is_retried(log):
    first = create_keyed(log, "k", UNTIL_ENDED, retry=RetryPolicy(2))
    hold = first.job, first.nominal_ms
    log.fail(hold, log.claim(hold)[0])
    assert create_keyed(log, "k", UNTIL_ENDED).job == first.job
    log.fail(hold, log.claim_when_due(hold))
    assert create_keyed(log, "k", UNTIL_ENDED).status is CREATED


@pytest.mark.parametrize("timetable", [None, EVERY])
def test_cancelled_job_holds_its_unique_key_until_its_worker_is_done(log, timetable):
    first = create_keyed(log, "k", UNTIL_ENDED, timetable=timetable, first_ms=log.now_ms)
    hold = first.job, first.nominal_ms
    (token,) = log.claim(hold)
    assert log.cancel(hold) is CancelStatus.REQUESTED
    for _ in range(2):
        assert create_keyed(log, "k", UNTIL_ENDED).job == first.job
        reloaded(log)
    log.succeed(hold, token)
    assert create_keyed(log, "k", UNTIL_ENDED).status is CREATED


def test_recurring_job_holds_its_unique_key_until_its_last_run_ends(log):
    first = create_keyed(log, "k", UNTIL_ENDED, timetable=EVERY, first_ms=log.now_ms + 1_000)
    last_ms = first.nominal_ms + 1_000
    step = Advance(first.job, 1, first.nominal_ms, [last_ms], last_ms, ended=True)
    assert log.apply(AdvanceTimetables([step]))[0] == [AdvanceResult.MOVED]
    for nominal_ms in (first.nominal_ms, last_ms):
        assert create_keyed(log, "k", UNTIL_ENDED).job == first.job
        hold = first.job, nominal_ms
        log.succeed(hold, log.claim_when_due(hold))
        reloaded(log)
    assert create_keyed(log, "k", UNTIL_ENDED).status is CREATED


def test_schedule_that_ends_without_another_run_releases_its_unique_key(log):
    for end in (
        lambda job: log.cancel((job, 0)),
        lambda job: log.apply(
            AdvanceTimetables([Advance(job, 1, log.now_ms, [], log.now_ms + 1, ended=True)])
        ),
    ):
        first = create_keyed(log, "k", UNTIL_ENDED, timetable=EVERY, first_ms=log.now_ms)
        assert first.status is CREATED
        hold = first.job, first.nominal_ms
        log.succeed(hold, log.claim(hold)[0])
        assert create_keyed(log, "k", UNTIL_ENDED).job == first.job
        end(first.job)
        assert log.machine.keys.held == 0


def test_rule_of_the_first_job_decides_how_long_its_key_is_held(log):
    window, ended = create_keyed(log, "w", KeyRule(1_000)), create_keyed(log, "e", UNTIL_ENDED)
    for answer in (window, ended):
        log.cancel((answer.job, 0))
    assert create_keyed(log, "w", UNTIL_ENDED).job == window.job, "its window is not over"
    assert create_keyed(log, "e", KeyRule(1_000)).status is CREATED


def test_unique_key_beyond_the_held_key_limit_is_rejected_as_keys_full(log):
    log.settings(idempotency_keys_held=2, idempotency_keys=1)
    first = create_keyed(log, "a", UNTIL_ENDED)
    create_keyed(log, "b", UNTIL_ENDED)
    assert create_keyed(log, "c", UNTIL_ENDED).status is CreateStatus.KEYS_FULL
    assert create_keyed(log, "a", UNTIL_ENDED).job == first.job
    assert create_keyed(log, "c").status is CREATED, "keys with a window have a bound of their own"
    log.cancel((first.job, 0))
    assert create_keyed(log, "d", UNTIL_ENDED).status is CREATED


def test_deleted_job_leaves_nothing_of_its_unique_key(log):
    log.settings(keep_finished=0, keep_dead=0)
    keys = log.machine._store.keys
    for end in (end_success, end_dead, end_cancel):
        answer = create_keyed(log, "k", UNTIL_ENDED)
        hold = answer.job, answer.nominal_ms
        end(log, hold, log.claim(hold)[0])
        assert log.machine.job(answer.job) is None
        assert not any(keys._of_jobs)
        assert not any(keys._shards)


# Dead letters


def dead(log, key="k", rule=UNTIL_ENDED):
    answer = create_keyed(log, key, rule)
    hold = answer.job, answer.nominal_ms
    log.fail(hold, log.claim(hold)[0], non_retryable=True)
    return hold


@pytest.mark.parametrize("restart", [False, True])
def test_dead_letter_replay_reacquires_its_unique_key(log, restart):
    hold = dead(log)
    if restart:
        reloaded(log)
    assert log.replay(hold) is ItemResult.ACCEPTED
    assert create_keyed(log, "k", UNTIL_ENDED).job == hold[0]
    log.succeed(hold, log.claim_when_due(hold))
    assert create_keyed(log, "k", UNTIL_ENDED).status is CREATED


@pytest.mark.parametrize("rule", [UNTIL_ENDED, None])
def test_dead_letter_is_not_replayed_while_another_job_holds_its_key(log, rule):
    hold = dead(log)
    other = create_keyed(log, "k", rule)
    digest = log.machine.digest()
    assert log.replay(hold) is ItemResult.KEY_TAKEN
    assert log.machine.job(hold[0]).state is JobState.COMPLETED
    assert log.machine.counters.replayed == 0
    assert digest != log.machine.digest(), "only the applied index has changed"
    log.cancel((other.job, 0))
    log.pass_ms(86_400_000)
    assert log.replay(hold) is ItemResult.ACCEPTED


def test_dead_run_of_an_active_recurring_job_is_replayed_under_its_own_key(log):
    first = create_keyed(log, "k", UNTIL_ENDED, timetable=EVERY, first_ms=log.now_ms)
    hold = first.job, first.nominal_ms
    log.fail(hold, log.claim(hold)[0], non_retryable=True)
    assert log.replay(hold) is ItemResult.ACCEPTED
    assert log.machine.keys.held == 1


def test_windowed_idempotency_key_does_not_block_a_dead_letter_replay(log):
    hold = dead(log, rule=KeyRule(1_000))
    log.pass_ms(1_000)
    create_keyed(log, "k", KeyRule(1_000))
    assert log.replay(hold) is ItemResult.ACCEPTED


def test_reacquired_unique_key_overrides_an_expired_record_after_a_restart(log):
    hold = dead(log)
    create_keyed(log, "behind", KeyRule(2_047))
    create_keyed(log, "k", KeyRule(1_024))
    log.pass_ms(1_024)
    assert log.replay(hold) is ItemResult.ACCEPTED
    assert log.machine.keys.windowed == 2, "the later job's record is still there"
    assert create_keyed(reloaded(log), "k", UNTIL_ENDED).job == hold[0]


# Memory use


@pytest.mark.slow
def test_idempotency_key_memory_is_bounded_by_window_and_count(log):
    """40,000 jobs that end at once, with a limit of 2,000 keys."""
    log.settings(idempotency_keys=2_000, keep_finished=100, idempotency_window_ms=60_000)
    sizes = []
    for batch in range(80):
        jobs = log.create_all(*[keyed(f"{batch}-{n}".ljust(255, "x")) for n in range(500)])
        log.apply(*[])
        for one in jobs[:5]:
            log.succeed((one.job, one.nominal_ms), log.claim((one.job, one.nominal_ms))[0])
        for one in jobs[5:]:
            log.cancel((one.job, one.nominal_ms))
        log.pass_ms(100)
        sizes.append(log.machine.keys.windowed)
        if batch % 20 == 19:
            assert sum(map(len, log.machine.dump())) < 2_000 * 330 + 100 * 700
    assert max(sizes) <= 2_000 + 500
    assert log.machine.counters.keys_forgotten > 30_000
    log.pass_ms(60_000)
    for _ in range(10):
        log.apply()
    assert log.machine.keys.windowed == 0
    assert not any(log.machine._store.keys._shards)


def test_idempotency_key_record_has_the_documented_size(log):
    """One flat object, which shares its key string with the job."""
    (job,) = log.create_all(keyed("k" * 36, fingerprint=bytes(range(100, 108))))
    (record,) = log.machine._store.keys
    kept = log.machine.job(job.job)
    assert sys.getsizeof(record) <= 96
    for restarted in (False, True):
        if restarted:
            reloaded(log)
            (record,) = log.machine._store.keys
            kept = log.machine.job(job.job)
        assert record.name is kept.idempotency_key


def test_job_without_an_idempotency_key_uses_no_key_memory(log):
    (job,) = log.create_all(NewJob("q", b""))
    assert log.machine.job(job.job).__sizeof__() <= 160  # a size class of the allocator
    assert log.machine._store.keys.windowed == 0
    assert not any(log.machine._store.keys._of_jobs)


def test_idempotency_windows_of_any_length_share_few_expiry_queues():
    keys = IdempotencyKeys()
    for number, window_ms in enumerate([1, *(7 * 10**place + place for place in range(11))], 1):
        keys.add(IdempotencyKey(f"k{number}", 5, 1, number, 5, window_ms))
    for number in range(100, 2_000):
        keys.add(IdempotencyKey(f"k{number}", 5, 1, number, 5, number))
    assert len(keys._orders) <= 40
    assert list(keys._orders) == sorted(keys._orders)


def test_key_repeated_within_a_batch_is_a_duplicate_or_rejected_by_its_rule(log):
    first, again, refused = log.create_all(
        keyed("k", UNTIL_ENDED), keyed("k", UNTIL_ENDED), keyed("k", KeyRule(reject=True))
    )
    assert [again.status, refused.status] == [DUPLICATE, CreateStatus.REJECTED]
    assert {first.job, again.job, refused.job} == {first.job}
    assert log.apply(CreateJobs("", []))[0].jobs == []
