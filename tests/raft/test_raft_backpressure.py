"""The estimators behind backpressure: the drain rate of new work, and the size of entries."""

import pytest

from timeball.cluster.raft.backpressure import DrainRate, EntrySizer
from timeball.cluster.raft.config import CommitSettings

SETTINGS = CommitSettings(entry_weight=1000, max_wait_s=0.5, deadline_s=5.0)
SHARE = 250


def drained(*entries):
    """Feed (slots, backlogged) pairs, 100 ms apart from time 0."""
    rate = DrainRate(SETTINGS)
    for number, (slots, backlogged) in enumerate(entries):
        rate.entry_applied(slots, backlogged, SHARE, number / 10)
    return rate


def test_drain_rate_has_no_estimate_and_rejects_nothing_without_a_backlog():
    assert not drained((10, False), (10, False)).too_slow_for(10**9, 0.1)


def test_a_backlog_is_too_slow_when_it_takes_longer_than_the_maximum_wait():
    rate = drained((500, True), (500, True))
    assert not rate.too_slow_for(2_400, 0.1)
    assert rate.too_slow_for(2_600, 0.1)


def test_stale_drain_rate_estimate_is_ignored():
    assert not drained((500, True), (500, True)).too_slow_for(10**9, 5.2)


def test_last_entry_of_a_backlog_does_not_lower_the_drain_rate():
    assert drained((500, True), (500, True), (1, False)).slots_per_s == pytest.approx(5_000)


def test_first_drain_rate_estimate_waits_for_a_full_share_of_new_work():
    assert drained((500, True), (0, True), (1000, True)).slots_per_s == pytest.approx(5_000)


def test_drain_rate_excludes_the_time_across_an_interruption():
    rate = drained((500, True), (500, True))
    rate.interrupt()
    rate.entry_applied(500, True, SHARE, 3.0)
    assert rate.slots_per_s == pytest.approx(5_000)


@pytest.mark.parametrize(("apply_s", "slots"), [(0.001, 1000), (0.00799, 500), (1.0, 250)])
def test_entry_size_adapts_to_the_target_apply_time_within_limits(apply_s, slots):
    sizer = EntrySizer(SETTINGS)
    sizer.entry_applied(1000, apply_s)
    assert sizer.slots == slots


def test_small_entry_does_not_change_the_adaptive_entry_size():
    sizer = EntrySizer(SETTINGS)
    sizer.entry_applied(10, 1.0)
    assert sizer.slots == 1000
