"""Aligned timers fire as a wall-clock millisecond begins, whatever the offset of the two clocks."""

from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from timeball.cluster.runtime.timers import AlignedTimers

MS = 1_000_000
CLOSE_NS = 20_000
offsets = st.integers(0, 2 * 10**18)


class Clocks:
    """Both clocks and a timerfd, in virtual time."""

    def __init__(self, offset_ns: int = 0) -> None:
        self.now_ns, self.offset_ns = 1_000 * MS, offset_ns
        self.at_ns = self.wakeups = self.held_up_ns = 0
        self.timers = AlignedTimers(self._timerfd, pytest.fail, lambda: self.now_ns, self.wall_ns)

    def _timerfd(self, fire):
        self._fire = fire
        return self

    def wall_ns(self) -> int:
        read_ns = self.now_ns + self.offset_ns
        self.now_ns += self.held_up_ns
        return read_ns

    def set(self, at_ns: int) -> None:
        self.at_ns = at_ns

    def run(self) -> None:
        while self.at_ns:
            self.now_ns = max(self.now_ns, self.at_ns)
            self.wakeups += 1
            self._fire()

    def wall_ns_after(self, delay_ms: int) -> int:
        fired = []
        self.timers.call_later(delay_ms, lambda: fired.append(self.wall_ns()))
        self.run()
        (wall_ns,) = fired
        return wall_ns


@given(offsets, st.integers(0, MS), st.integers(1, 5_000))
def test_aligned_timer_fires_at_the_start_of_a_wall_clock_millisecond(
    offset_ns, later_ns, delay_ms
):
    clocks = Clocks(offset_ns)
    clocks.now_ns += later_ns
    began_ms = clocks.timers.monotonic_ms()
    assert clocks.wall_ns_after(delay_ms) % MS <= CLOSE_NS
    assert clocks.timers.monotonic_ms() == began_ms + delay_ms


@given(offsets, offsets)
def test_aligned_timers_realign_after_a_clock_step_without_going_back(before_ns, after_ns):
    clocks = Clocks(before_ns)
    began_ms = clocks.timers.monotonic_ms()
    clocks.offset_ns = after_ns
    clocks.wall_ns_after(1_000)
    assert clocks.timers.monotonic_ms() == began_ms + 1_000
    assert clocks.wall_ns_after(1) % MS <= CLOSE_NS


def test_delay_between_two_clock_reads_is_not_mistaken_for_a_clock_step():
    clocks = Clocks()
    clocks.held_up_ns = 300_000
    clocks.wall_ns_after(1_000)
    assert clocks.wall_ns_after(1) % MS <= CLOSE_NS


@given(st.lists(st.tuples(st.integers(0, 9), st.booleans())))
def test_aligned_timers_fire_in_order_and_cancelled_ones_wake_at_most_once(calls):
    clocks, fired = Clocks(), []
    for number, (delay_ms, cancelled) in enumerate(calls):
        call = clocks.timers.call_later(delay_ms, partial(fired.append, (delay_ms, number)))
        if cancelled:
            call.cancel()
    clocks.run()
    assert fired == sorted((ms, number) for number, (ms, gone) in enumerate(calls) if not gone)
    assert clocks.wakeups <= len({ms for ms, _ in fired}) + 1


def test_timer_callback_may_add_a_timer_and_one_that_raises_loses_no_others():
    clocks, fired = Clocks(), []
    clocks.timers.call_later(1, lambda: 1 // 0)
    clocks.timers.call_later(1, lambda: clocks.timers.call_later(1, lambda: fired.append("last")))
    with pytest.raises(ZeroDivisionError):
        clocks.run()
    clocks.run()
    assert fired == ["last"]
