"""A rate limit without a burst holds in every period."""

import random

import pytest

from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.operations import (
    ConfigureQueue,
    DeclareQueue,
    RaiseLevel,
    RewindLogTime,
)
from timeball.cluster.state.schema.settings import QueueChange, QueueSettings, RateLimit


@pytest.fixture
def level_12(log):
    log.apply(RaiseLevel(feature_levels.FIRST_LEVEL, 12))
    return log


@pytest.fixture
def mail(level_12):
    level_12.apply(RaiseLevel(12, feature_levels.RATE_WINDOWS))
    return level_12


def limit(log, executions, per_ms, burst=0):
    log.apply(
        ConfigureQueue("mail", -1, QueueChange("", -1, -1, RateLimit(executions, per_ms, burst)))
    )


def granted(log, wanted):
    """Claim this many new jobs, and count the leases."""
    return sum(map(bool, log.claim(*(log.create() for _ in range(wanted)))))


def reload(log):
    other = StateMachine()
    other.load(list(log.machine.dump()))
    assert other.digest() == log.machine.digest()
    assert other.memory.used == log.machine.memory.used
    log.machine = other


@pytest.mark.parametrize("executions", [1, 10, 300])
def test_no_period_has_more_starts_than_the_limit(mail, executions):
    rng, starts = random.Random(executions), []
    limit(mail, executions, 1_000)
    for step in range(1_500):
        mail.pass_ms(rng.randint(0, 8))
        starts += [mail.now_ms] * granted(mail, rng.randint(0, 4))
        if step % 700 == 0:
            reload(mail)
    gaps = [late - early for early, late in zip(starts, starts[executions:], strict=False)]
    assert 1_000 <= min(gaps) <= 1_020
    assert len(mail.machine.configured["mail"].meter.window.stored()) <= min(executions, 130)


@pytest.mark.parametrize("delay_ms", [0, 700])
def test_start_counts_from_the_time_that_its_worker_reports(mail, delay_ms):
    limit(mail, 1, 4_000)
    hold, token = mail.claimed()
    mail.pass_ms(delay_ms)
    mail.succeed(hold, token, started_ms=mail.now_ms)
    mail.pass_ms(3_999)
    assert granted(mail, 1) == 0
    mail.pass_ms(1)
    assert granted(mail, 1) == 1


@pytest.mark.parametrize(
    ("before", "after", "allowed"),
    [
        ((10, 4_000), (12, 4_000), 2),
        ((10, 4_000), (5, 4_000), 0),
        ((10, 4_000), (11, 60_000), 1),
        ((10, 4_000), (10, 4_000, 13), 3),
        ((10, 400_000, 10), (14, 4_000), 4),
    ],
)
def test_changed_limit_counts_the_earlier_starts(mail, before, after, allowed):
    limit(mail, *before)
    assert granted(mail, 20) == 10
    mail.pass_ms(3_000)
    mail.apply(ConfigureQueue("mail", -1, QueueChange(max_concurrency=100)))
    limit(mail, *after)
    assert granted(mail, 20) == allowed
    reload(mail)


def test_window_counts_from_a_repair_of_the_time(mail):
    limit(mail, 1, 1_000)
    mail.pass_ms(86_400_000)
    assert granted(mail, 1) == 1
    mail.pass_ms(-86_400_000)
    mail.apply(RewindLogTime(mail.now_ms))
    assert granted(mail, 1) == 0
    mail.pass_ms(1_000)
    assert granted(mail, 1) == 1


def test_upgrade_drops_the_default_burst_of_limits_and_declarations(level_12):
    log, old, new = level_12, RateLimit(10, 4_000, 10), RateLimit(10, 4_000, 0)
    log.apply(DeclareQueue("mail", "shop", QueueSettings(rate_limit=old), QueueSettings()))
    log.apply(ConfigureQueue("smooth", -1, QueueChange(rate_limit=RateLimit(10, 4_000, 2))))
    assert granted(log, 20) == 10
    log.apply(RaiseLevel(12, feature_levels.RATE_WINDOWS))
    assert log.machine.declarations.queues["mail"].limits.rate_limit == new
    assert log.machine.configured["mail"].settings.rate_limit == new
    assert log.machine.configured["smooth"].settings.rate_limit.burst == 2
    log.pass_ms(3_000)
    assert granted(log, 20) == 0
